"""OpenAI's fine-tuning API: requests, records and events. Runs in the gateway; `lmray.api_jobs` runs the jobs."""

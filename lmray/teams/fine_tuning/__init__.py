"""OpenAI's fine-tuning API: requests, records and events. Runs in the gateway; `programs/` runs the jobs."""

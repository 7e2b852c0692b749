"""The audit log: who changed what and when, and usage per API key and model by day."""

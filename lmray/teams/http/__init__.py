"""The routes for what teams own: files, fine-tuning jobs and batches."""

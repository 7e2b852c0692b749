"""OpenAI's Batch API: the lines of its files, the records of batches, and the routes."""

"""OpenAI's Batch API: the lines of its files, the record of a batch, and its job."""

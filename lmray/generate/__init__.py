"""Batch inference: completes a dataset's prompts shard by shard, with the engines that also serve."""

"""Pooling models, as vLLM calls them: embedders and rerankers, which give one output for a whole text or pair."""

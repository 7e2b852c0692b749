"""LLM-as-a-judge: what the task and the reward `judge` share."""

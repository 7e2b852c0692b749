"""The OpenAI-compatible wire protocol: requests, responses, tool calls and structured output."""

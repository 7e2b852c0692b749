"""Conversations: turns, tool calls, control tokens and chat templates."""

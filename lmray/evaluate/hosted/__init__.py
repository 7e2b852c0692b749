"""Hosted models: any server with OpenAI's chat API, as a target of an evaluation or as a teacher."""

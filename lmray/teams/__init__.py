"""The team service: uploaded files, fine-tuning jobs and batches, the models that they make, and their console.

It joins the gateway of an inference endpoint through `lmray.teams.app`, and keeps all its state in the store.
"""

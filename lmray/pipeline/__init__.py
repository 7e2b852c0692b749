"""Pipelines: graphs of jobs with quality gates, promotions and exports. Independent of Ray."""

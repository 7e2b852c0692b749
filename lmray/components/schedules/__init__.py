"""Learning rate schedules, one file each, named as in the `lr_scheduler_type` argument of Hugging Face's Trainer."""

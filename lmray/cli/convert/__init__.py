"""`lmray new from`: converts the config or script of another fine-tuning tool into a training job."""

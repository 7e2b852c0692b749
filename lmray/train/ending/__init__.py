"""After the last step: the saved model is verified, quantized, scored and registered. Start at `stages.py`."""

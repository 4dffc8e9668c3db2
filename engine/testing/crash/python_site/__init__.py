"""A folder for the PYTHONPATH of a recorded program."""

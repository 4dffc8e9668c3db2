"""Folder that is put on the PYTHONPATH of a recorded program, so that Python loads its
`sitecustomize`."""

"""Checkpoints of guests on home's disk."""

CUT_OFF = "the program that wrote into its input pipe is gone and had not finished; if it needs more, it waits: end it and begin anew"
"""Said of a job that goes on after its home was restarted."""

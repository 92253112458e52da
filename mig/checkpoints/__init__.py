"""Checkpoints of guests on home's disk."""

CUT_OFF = (
    "the program that wrote into its input pipe is gone and had not finished; the input of `mosctl recover` is taken for the rest, "
    "and without one a job that needs more waits: end it and begin anew"
)
"""Said of a job that goes on after its home was restarted."""

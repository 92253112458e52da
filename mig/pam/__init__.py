"""The login hook that PAM runs when a session opens or closes; it is written in C, see ``mospam.c``."""

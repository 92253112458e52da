"""The user's commands: ``migrate``, ``mosrun``, ``mosps``, ``mosctl``, ``mosmon``, ``mospam``, ``mosbatch`` and ``moslab``.

Most are thin clients of the local omdiscd, and import modules lazily to start fast. Read ``migrate.py`` first for a typical command,
then ``client.py`` (the control socket) and ``output.py`` (errors, JSON and tables). ``mosctl.py`` registers its verbs, the larger of
which live in ``mosctl_*.py``. ``setup`` installs the compiled helpers and CRIU, and ``moslab`` runs a pool of containers on one machine.
"""

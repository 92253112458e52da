"""The guest's file locks, held in home's kernel so that they exclude processes at home.

Start with :mod:`.table`, which serves the requests.  :mod:`.flock` and :mod:`.posix` implement the two kinds of lock, and
:mod:`.handover` keeps locks held during a move.  :mod:`.owner_thread` makes home's kernel name a process as the holder of a record lock.
"Description" is short for open file description.
"""

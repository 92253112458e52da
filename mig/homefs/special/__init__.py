"""Files for which forwarding FUSE requests is not enough.  The modules are independent, one for each case.

:mod:`.file_offsets`: offsets shared with processes at home.  :mod:`.home_only`: named pipes and directory locks.
:mod:`.service_sockets` and :mod:`.socket_names`: unix sockets.  :mod:`.unlinked`: deleted files.  :mod:`.databases`: SQLite.
:mod:`.synthetic`: mount points that only the host sees.  :mod:`.code_files`: headers and libraries.
:mod:`.mount_flags`: a file that has names on several mounts, such as a read-only one.  :mod:`.mount_points`: ``find -xdev``.
:mod:`.programs` and :mod:`.busy_programs`: programs that are executed and written at the same time.
:mod:`.pid_files` and :mod:`.proc_links`: files and symbolic links that name a process at home.
:mod:`.privileged_programs`: set-ID programs.  :mod:`.getcpu_files`: programs and libraries that ask for the number of their CPU.
"""

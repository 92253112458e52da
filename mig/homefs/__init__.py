"""The file system through which a guest uses home's files: a FUSE mount on the host, served over TCP by a process at home.

Start with :mod:`.server` (connections, and the calls of the home agent), then follow a request through :mod:`.channel`,
:mod:`.operations` and :mod:`.nodes`.  The host's side is :mod:`.client`.  :mod:`.coherence` decides what a host may cache, :mod:`.locks`
holds file locks, :mod:`.special` handles files that need more than forwarding, and :mod:`.undo` rolls files back to a checkpoint.

Concepts:

* The *file server* (:class:`.server.HomeServer`) serves one guest.  It runs as root and executes each request with the guest's
  credentials, so home's kernel checks permissions.
* A *mount* (:class:`.mount.Mount`) is the server's state for one FUSE mount on one host.  A guest has two during a move between hosts.
* A *channel* is one request connection of a mount.  Cache invalidations travel on a separate notification connection.
* A *node* (:class:`.node.Node`) is an inode of home that a mount has looked up, with an ``O_PATH`` descriptor.  "Node" never means a
  machine in this package.  A *key* is a file's ``(st_dev, st_ino)`` at home.
* A *handle* (:mod:`.handles`) is an open file or directory of the guest, backed by an open file description at home.
* The *dispatch table* maps FUSE opcodes to handlers.  A *layer* (undo log, shared offsets, access log, ...) wraps some of its handlers.
* The guest's *original* is the frozen process at home from which its first copy is restored.

Threads of the file server:

* The main thread answers the home agent (:mod:`mig.agent.fileserver`); another one accepts connections.
* Each connection has a thread ("homefs").  A request thread switches its own file system ids and umask.  It defers a reply
  (:class:`.request.Deferred`) instead of waiting for an invalidation, because the host's kernel may need another reply to finish that.
* "sharing" receives lease breaks, fanotify and inotify events; a timer ends unused watches.  "looker" and "held" scan /proc with
  root's privileges.
* Short-lived threads wait for a file lock ("lock-wait") or for the keeper's answer about a file offset ("position") or a stale name
  ("named"), copy a large range ("copy"), or send delayed replies ("replies").
* With an undo log, "settling", "safety" and "early" write to disk in the background; "writers" and "mappers" detect other writers.

Lock order.  A thread that holds a lock may only take locks that are indented further below it::

    CopyLayer._lock, SharedPositions._lock, OpenNameLayer._executing (never two of these)
      Description.lock
        UndoLog.names, Checksum.lock, UndoLog._settling (never two of these)
          File.lock
            UndoLog._lock
              Generation._copying, Generation._forcing
                Generation._lock, Generation._closing
          MarkSyncer._writing
            MarkSyncer._lock
          DirectoryWatcher._lock
            HomeServer._lock
              Invalidator._lock
              GuestLocks.lock
                NodeTable._lock
                  OpenerScanner._wakeup
          SharingTracker._lock
            OpenerScanner._wakeup

All other locks of the package are leaves.  On a guard, the lock under which blanks are filled (:mod:`mig.guard.files.partial`) comes
before ``File.lock``.  The "writers" thread must take no lock that a request may hold while it opens a file, because every open of a
watched file waits for that thread.

Cache modes.  FUSE's writeback cache is off; the relay writes behind instead (:mod:`.coherence.write_behind`).  A host caches
directory entries and attributes for a few seconds, and home invalidates them earlier when inotify reports a change.  The contents of an
open regular file are in one of four modes (:class:`.coherence.file_state.CacheMode`):

* ALONE: nobody at home can change the file unnoticed, so the host caches its pages.  A process at home that opens the file for writing
  waits until the host has invalidated them.
* SHARED: a process at home uses the file too.  The host revalidates before each read, and a guest that touches a mapping of the file is
  brought home.
* LATELY_SHARED: the file was shared within the last two seconds.  The host discards older pages and caches new ones.
* UNKNOWN: changes cannot be observed, as on NFS.  The host caches pages for as long as the attributes are valid and unchanged.

Files opened write-only for appending, generated files (sysfs) and files with a shared offset bypass the page cache.
"""

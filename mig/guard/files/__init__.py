"""The guard's replica of the files that a job uses at home.

* Replication: start with :mod:`.send` at home (it uses :mod:`.scan` and :mod:`.tree_at_mark`) and :mod:`.store` at the guard.  A *table*
  (:mod:`.table`) lists a tree; only changed blocks are transferred (:mod:`.contents`).
* Takeover: :mod:`.build_tree` lays the replica out as real files.  Those that were not replicated are *blanks*, which :mod:`.partial`
  fills on demand.
* Failback: :mod:`.results` transfers the job's :mod:`.changes` home, and :mod:`.apply_results` applies them, merging
  :mod:`.attributes`.
"""

# Completion of the commands of openMosix in userspace for fish.  Made by `python -m omdev.manual` from the commands' parsers.
# Installed where fish looks, a file a command; else: mosctl completion fish | source

function __mig_at --description 'PLACE VALUED [VERB]: is the word of that number, without options and their values, being typed?'
    set -l words (commandline -opc)
    set -e words[1]
    set -l seen
    set -l skip 0
    for word in $words
        if test $skip = 1
            set skip 0
        else if string match -qr -- '^-.' $word
            contains -- $word (string split , -- $argv[2]); and set skip 1
        else
            set -a seen $word
        end
    end
    test $skip = 0; or return 1
    if set -q argv[3]
        test "$seen[1]" = $argv[3]; or return 1
        set -e seen[1]
    end
    switch $argv[1]
        case '*+'
            test (math (count $seen) + 1) -ge (string trim -c + $argv[1])
        case any
            return 0
        case '*'
            test (math (count $seen) + 1) -eq $argv[1]
    end
end

function __mig_command --description 'BEFORE VALUED: complete the command that begins after so many words'
    set -l words (commandline -opc)
    set -e words[1]
    set -l left $argv[1]
    set -l skip 0
    while set -q words[1]
        if test $skip = 1
            set skip 0
        else if string match -qr -- '^-.' $words[1]
            contains -- $words[1] (string split , -- $argv[2]); and set skip 1
        else if test $left -gt 0
            set left (math $left - 1)
        else
            break
        end
        set -e words[1]
    end
    complete -C (string join ' ' -- (string escape -- $words) (commandline -ct))
end

function __mig_nodes
    mosctl completion nodes 2>/dev/null
end

function __mig_processes
    mosctl completion processes 2>/dev/null
    __fish_complete_pids
end

function __mig_lists
    set -l before (string match -r '^.*,' -- (commandline -ct))
    for node in (__mig_nodes)
        echo $before$node
    end
end


complete -c migrate -f
complete -c migrate -s h -l help -d 'show this help message and exit'
complete -c migrate -l version -d 'show program\'s version number and exit'
complete -c migrate -l checkpoint -d 'checkpoint the process to this machine\'s disk instead of moving it; it is restarted if its node dies'
complete -c migrate -l dry-run -d 'show what would be done and every obstacle, without changing anything'
complete -c migrate -l json -d 'print pid, from, to, pause_ms, total_ms, bytes, rounds, mode as JSON'
complete -c migrate -l timeout -x -d 'abort and roll back the move after S seconds'
complete -c migrate -l mode -x -a 'auto pre-copy pre-copy-only post-copy full' -d 'memory transfer: pre-copy, pre-copy-only (nothing after the pause), post-copy, full (all in the pause); default: auto'
complete -c migrate -l free -d 'the balancer may move it again at once, not only after hand_hold_s (omdiscd.toml)'
complete -c migrate -l own-sockets -d 'declare, permanently, that only its own processes use its named unix sockets, so these move too'
complete -c migrate -l limit -x -d 'limit the transfer before the pause to MBIT megabits per second'
complete -c migrate -n '__mig_at 1 --timeout,--mode,--limit' -a '(__mig_processes)'
complete -c migrate -n '__mig_at 2 --timeout,--mode,--limit' -a '(__mig_nodes) home balance'

complete -c mosrun -f
complete -c mosrun -s b -d 'on the best node at once, before its first instruction'
complete -c mosrun -s h -d 'at home: the balancer never moves it'
complete -c mosrun -s L -d 'locked: it stays where it starts; migrate still moves it'
complete -c mosrun -s S -d 'only its own processes use its named unix sockets: they move too'
complete -c mosrun -s q -d 'quiet: do not warn when no omdiscd answers, or options do nothing'
complete -c mosrun -s N -x -a '(__mig_nodes)' -d 'on this node at once'
complete -c mosrun -s j -x -a '(__mig_lists)' -d 'on the best of these nodes, given as n1,n2,…'
complete -c mosrun -s A -x -d 'survive node failures: take a checkpoint this often (30s, 1h),'
complete -c mosrun -l anywhere -d 'use only CPU features that all nodes have'
complete -c mosrun -l children -d 'CMD stays at home, and the balancer spreads its descendants'
complete -c mosrun -l strict -d 'with -A: kill it if its output differs after a restart'
complete -c mosrun -l keep -x -d 'with -A: keep the last N checkpoints, also if it fails'
complete -c mosrun -l help -d 'print help'
complete -c mosrun -l version -d 'print the version'
complete -c mosrun -n '__mig_at 1+ -N,-j,-A,--keep' -a '(__mig_command 0 -N,-j,-A,--keep)'

complete -c mosps -f
complete -c mosps -s h -l help -d 'show this help message and exit'
complete -c mosps -l version -d 'show program\'s version number and exit'
complete -c mosps -s a -l all -d 'show all users\' processes (the default for root)'
complete -c mosps -l pool -d 'list the processes of all nodes'
complete -c mosps -l json -d 'print a list of objects: pid, home, where, state, nmigs, locked, cantmove, cpu_s, rss, uid, comm, arriving, holder, waiting_for, waiting_s, ports, stands, root'

complete -c mosctl -f
complete -c mosctl -s h -l help -d 'show this help message and exit'
complete -c mosctl -l version -d 'show program\'s version number and exit'
complete -c mosctl -n '__mig_at 1 -' -a status -d 'show every node of the pool, or one'
complete -c mosctl -n '__mig_at 1 -' -a whois -d 'print a node\'s id, name and address'
complete -c mosctl -n '__mig_at 1 -' -a isup -d 'check whether a node is up: prints yes or no; exit status 0 or 1'
complete -c mosctl -n '__mig_at 1 -' -a getload -d 'print a node\'s load, in processes per standard CPU'
complete -c mosctl -n '__mig_at 1 -' -a getspeed -d 'print a node\'s speed, relative to a standard CPU'
complete -c mosctl -n '__mig_at 1 -' -a getmem -d 'print a node\'s memory available to programs, in bytes'
complete -c mosctl -n '__mig_at 1 -' -a getfree -d 'print a node\'s unused memory in bytes, not counting caches; -1 if unknown'
complete -c mosctl -n '__mig_at 1 -' -a getutil -d 'print a node\'s utilizability: per cent of the last 10 s not lost to waiting for memory'
complete -c mosctl -n '__mig_at 1 -' -a block -d 'make a node refuse new guests; its current guests stay'
complete -c mosctl -n '__mig_at 1 -' -a noblock -d 'let a node accept guests again'
complete -c mosctl -n '__mig_at 1 -' -a lock -d 'keep the balancer from moving a process; migrate still moves it'
complete -c mosctl -n '__mig_at 1 -' -a unlock -d 'let the balancer move a process again'
complete -c mosctl -n '__mig_at 1 -' -a why -d 'show what each node would cost a process, and why it stays or goes'
complete -c mosctl -n '__mig_at 1 -' -a setspeed -d 'set this node\'s speed until the next boot, relative to a standard CPU; 0: as measured'
complete -c mosctl -n '__mig_at 1 -' -a stay -d 'disable automatic moves away from this node'
complete -c mosctl -n '__mig_at 1 -' -a nostay -d 'enable automatic moves from this node again'
complete -c mosctl -n '__mig_at 1 -' -a lstay -d 'disable automatic moves of this node\'s own processes; guests may still leave'
complete -c mosctl -n '__mig_at 1 -' -a nolstay -d 'enable automatic moves of this node\'s own processes'
complete -c mosctl -n '__mig_at 1 -' -a quiet -d 'freeze the advertised load and stop balancing'
complete -c mosctl -n '__mig_at 1 -' -a noquiet -d 'resume advertising the load and balancing'
complete -c mosctl -n '__mig_at 1 -' -a mask -d 'restrict a process to the given nodes; does not move it now'
complete -c mosctl -n '__mig_at 1 -' -a events -d 'show what moved where and why, oldest first'
complete -c mosctl -n '__mig_at 1 -' -a metrics -d 'print this node\'s metrics in Prometheus\'s format'
complete -c mosctl -n '__mig_at 1 -' -a checkpoints -d 'show the checkpoints on this machine\'s disk, or remove those of a job that is gone'
complete -c mosctl -n '__mig_at 1 -' -a recover -d 'restart a job from its checkpoint, for example after a reboot; exits with the job\'s status'
complete -c mosctl -n '__mig_at 1 -' -a export -d 'stop a job and move its checkpoint into a directory, from which any node can resume it'
complete -c mosctl -n '__mig_at 1 -' -a resume -d 'continue your job from the directory that export has written; exits with the job\'s status'
complete -c mosctl -n '__mig_at 1 -' -a pool -d 'show whether this node is in the pool, why not, who is logged in, and when it rejoins'
complete -c mosctl -n '__mig_at 1 -' -a expel -d 'block a node, evict its guests, and wait until all have left'
complete -c mosctl -n '__mig_at 1 -' -a bring -d 'bring all guests whose home is this node back home, and wait for them'
complete -c mosctl -n '__mig_at 1 -' -a pam -d 'install, remove or show the PAM line that reports logins to omdiscd'
complete -c mosctl -n '__mig_at 1 -' -a service -d 'show, add or remove an address at which several nodes serve as one'
complete -c mosctl -n '__mig_at 1 -' -a hpcfs -d 'mount openMosix\'s /proc/hpc on a directory, until it is unmounted or this command is ended'
complete -c mosctl -n '__mig_at 1 -' -a setup -d 'install whatever is missing: compiled helpers, a CRIU that suits the kernel, and the packages they need'
complete -c mosctl -n '__mig_at 1 -' -a doctor -d 'check this machine and suggest a remedy for each problem; exit status 1 if a check fails'
complete -c mosctl -n '__mig_at 1 -' -a key -d 'create, show, install or rotate the cluster key; the manual explains rotation without downtime'
complete -c mosctl -n '__mig_at 1 -' -a invite -d 'print the command that joins other machines to the pool; creates a pool if there is none'
complete -c mosctl -n '__mig_at 1 -' -a join -d 'join this machine to a pool, using the command that mosctl invite printed there'
complete -c mosctl -n '__mig_at 1 -' -a netboot -d 'let machines without an installation boot from the network into the pool'
complete -c mosctl -n '__mig_at 1 -' -a reload -d 'reload omdiscd\'s configuration and keys; prints what changed and what needs a restart'
complete -c mosctl -n '__mig_at 1 -' -a completion -d 'print a shell\'s completion script for all commands'
complete -c mosctl -n '__mig_at any - status' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - status' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at 1 - status' -a '(__mig_nodes)'
complete -c mosctl -n '__mig_at any - whois' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - whois' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at 1 - whois' -a '(__mig_nodes)'
complete -c mosctl -n '__mig_at any - isup' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - isup' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at 1 - isup' -a '(__mig_nodes)'
complete -c mosctl -n '__mig_at any - getload' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - getload' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at 1 - getload' -a '(__mig_nodes)'
complete -c mosctl -n '__mig_at any - getspeed' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - getspeed' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at 1 - getspeed' -a '(__mig_nodes)'
complete -c mosctl -n '__mig_at any - getmem' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - getmem' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at 1 - getmem' -a '(__mig_nodes)'
complete -c mosctl -n '__mig_at any - getfree' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - getfree' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at 1 - getfree' -a '(__mig_nodes)'
complete -c mosctl -n '__mig_at any - getutil' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - getutil' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at 1 - getutil' -a '(__mig_nodes)'
complete -c mosctl -n '__mig_at any - block' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - block' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at 1 - block' -a '(__mig_nodes)'
complete -c mosctl -n '__mig_at any --for noblock' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any --for noblock' -l for -x -d 'lift only the block that expel --for NAME has set on this node'
complete -c mosctl -n '__mig_at any --for noblock' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at 1 --for noblock' -a '(__mig_nodes)'
complete -c mosctl -n '__mig_at any - lock' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - lock' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at 1 - lock' -a '(__mig_processes)'
complete -c mosctl -n '__mig_at any - unlock' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - unlock' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at 1 - unlock' -a '(__mig_processes)'
complete -c mosctl -n '__mig_at any - why' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - why' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at 1 - why' -a '(__mig_processes)'
complete -c mosctl -n '__mig_at any - setspeed' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - setspeed' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at 1 - setspeed'
complete -c mosctl -n '__mig_at any - stay' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - stay' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at any - nostay' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - nostay' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at any - lstay' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - lstay' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at any - nolstay' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - nolstay' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at any - quiet' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - quiet' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at any - noquiet' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - noquiet' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at any - mask' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - mask' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at 1 - mask' -a '(__mig_processes)'
complete -c mosctl -n '__mig_at 2 - mask' -a '(__mig_lists)'
complete -c mosctl -n '__mig_at any --since events' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any --since events' -l follow -d '(-f) keep printing events as they happen'
complete -c mosctl -n '__mig_at any --since events' -l pool -d 'show the events of all nodes, each with its node\'s name'
complete -c mosctl -n '__mig_at any --since events' -l since -x -d 'show only the last S seconds'
complete -c mosctl -n '__mig_at any --since events' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at any - metrics' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - metrics' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at 1 - metrics' -a 'alerts dashboard'
complete -c mosctl -n '__mig_at any - checkpoints' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - checkpoints' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at 1 - checkpoints' -a 'drop'
complete -c mosctl -n '__mig_at 2 - checkpoints'
complete -c mosctl -n '__mig_at any - recover' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - recover' -l force -d 'even after a power failure, with changed inputs, or if a silent node may run it'
complete -c mosctl -n '__mig_at any - recover' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at 1 - recover'
complete -c mosctl -n '__mig_at any - export' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - export' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at 1 - export'
complete -c mosctl -n '__mig_at 2 - export'
complete -c mosctl -n '__mig_at any - resume' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - resume' -l force -d 'even if it was resumed before, or the job\'s files have changed'
complete -c mosctl -n '__mig_at any - resume' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at 1 - resume'
complete -c mosctl -n '__mig_at any - pool' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - pool' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at any --for expel' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any --for expel' -l fast -d 'send all guests straight home, for a machine that is about to go down'
complete -c mosctl -n '__mig_at any --for expel' -l for -x -d 'set a separate block on this node, which only noblock --for NAME lifts'
complete -c mosctl -n '__mig_at any --for expel' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at 1 --for expel' -a '(__mig_nodes)'
complete -c mosctl -n '__mig_at any - bring' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - bring' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at any - pam' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - pam' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at 1 - pam' -a 'install remove show'
complete -c mosctl -n '__mig_at 2+ - pam' -F
complete -c mosctl -n '__mig_at any --interface,--vrid service' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any --interface,--vrid service' -l interface -x -d 'add: the clients\' interface (default: that of the address\'s subnet)'
complete -c mosctl -n '__mig_at any --interface,--vrid service' -l vrid -x -d 'add: the VRRP router ID (default: derived from the address)'
complete -c mosctl -n '__mig_at any --interface,--vrid service' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at 1 --interface,--vrid service' -a 'add remove'
complete -c mosctl -n '__mig_at 2 --interface,--vrid service'
complete -c mosctl -n '__mig_at 3 --interface,--vrid service'
complete -c mosctl -n '__mig_at 4 --interface,--vrid service'
complete -c mosctl -n '__mig_at any - hpcfs' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - hpcfs' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at 1 - hpcfs'
complete -c mosctl -n '__mig_at any - setup' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - setup' -l check -d 'only list what is missing; exit status 1 if anything is'
complete -c mosctl -n '__mig_at any - setup' -l update -d 'also fetch updates of the private CRIU and its libraries'
complete -c mosctl -n '__mig_at any - setup' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at any - doctor' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - doctor' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at any - key' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - key' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at 1 - key' -a 'new show install use drop'
complete -c mosctl -n '__mig_at 2 - key' -F
complete -c mosctl -n '__mig_at any --minutes,--uses invite' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any --minutes,--uses invite' -l minutes -x -d 'how long the invitation is valid (default: 15)'
complete -c mosctl -n '__mig_at any --minutes,--uses invite' -l uses -x -d 'how many machines may join with it (default: any number)'
complete -c mosctl -n '__mig_at any --minutes,--uses invite' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at 1 --minutes,--uses invite' -a 'list withdraw'
complete -c mosctl -n '__mig_at 2 --minutes,--uses invite'
complete -c mosctl -n '__mig_at any - join' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - join' -l force -d 'leave the pool that this machine is in; its key is kept'
complete -c mosctl -n '__mig_at any - join' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at 1 - join'
complete -c mosctl -n '__mig_at 2 - join'
complete -c mosctl -n '__mig_at any --include,--mirror,--config,--append,--port netboot' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any --include,--mirror,--config,--append,--port netboot' -l include -x -d 'build: more Debian packages, such as firmware'
complete -c mosctl -n '__mig_at any --include,--mirror,--config,--append,--port netboot' -l mirror -x -d 'build: the Debian mirror (default: this machine\'s, if it runs Debian)'
complete -c mosctl -n '__mig_at any --include,--mirror,--config,--append,--port netboot' -l config -r -F -d 'serve: the omdiscd.toml of the machines (default: an empty one)'
complete -c mosctl -n '__mig_at any --include,--mirror,--config,--append,--port netboot' -l append -x -d 'serve: more arguments for the machines\' kernel'
complete -c mosctl -n '__mig_at any --include,--mirror,--config,--append,--port netboot' -l port -x -d 'serve: the TCP port for HTTP (default: 7232)'
complete -c mosctl -n '__mig_at any --include,--mirror,--config,--append,--port netboot' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at 1 --include,--mirror,--config,--append,--port netboot' -a 'build serve list accept reject window'
complete -c mosctl -n '__mig_at 2+ --include,--mirror,--config,--append,--port netboot'
complete -c mosctl -n '__mig_at any - reload' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - reload' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at any - completion' -s h -l help -d 'show this help message and exit'
complete -c mosctl -n '__mig_at any - completion' -l json -d 'print JSON'
complete -c mosctl -n '__mig_at 1 - completion' -a 'bash zsh fish nodes processes'

complete -c mosmon -f
complete -c mosmon -s h -l help -d 'show this help message and exit'
complete -c mosmon -l version -d 'show program\'s version number and exit'
complete -c mosmon -s w -d 'wide numbering of the nodes'
complete -c mosmon -s v -d 'vertical numbering'
complete -c mosmon -s V -d 'tight vertical numbering'
complete -c mosmon -s a -d 'automatic numbering (default)'
complete -c mosmon -s l -d 'show load (default)'
complete -c mosmon -s L -d 'show load on a log scale'
complete -c mosmon -s s -d 'show speed, and the number of CPUs'
complete -c mosmon -s m -d 'show memory'
complete -c mosmon -s r -d 'show raw memory'
complete -c mosmon -s u -d 'show utilizability'
complete -c mosmon -s d -d 'show dead nodes too'
complete -c mosmon -s t -d 'show totals'
complete -c mosmon -l view -x -a 'chart processes nodes events' -d 'begin with this view'
complete -c mosmon -n '__mig_at 1 --view'

complete -c moslab -f
complete -c moslab -s h -l help -d 'show this help message and exit'
complete -c moslab -l version -d 'show program\'s version number and exit'
complete -c moslab -l lab -x -d 'which lab (default: $MOSLAB, else \'lab\')'
complete -c moslab -n '__mig_at 1 --lab' -a up -d 'create a lab and start its nodes'
complete -c moslab -n '__mig_at 1 --lab' -a run -d 'run a command in a node and wait for it'
complete -c moslab -n '__mig_at 1 --lab' -a spawn -d 'start a command in a node; print its PID there'
complete -c moslab -n '__mig_at 1 --lab' -a start -d 'boot a node after kill: same disk; /run, /tmp and uptime are reset'
complete -c moslab -n '__mig_at 1 --lab' -a restart-daemon -d 'stop the node\'s omdiscd if it runs, and start it'
complete -c moslab -n '__mig_at 1 --lab' -a kill -d 'simulate a power loss: disconnect the node and kill all its processes'
complete -c moslab -n '__mig_at 1 --lab' -a cut -d 'drop every packet on the node\'s link, without a loss of carrier'
complete -c moslab -n '__mig_at 1 --lab' -a heal -d 'restore the node\'s link after cut'
complete -c moslab -n '__mig_at 1 --lab' -a status -d 'show the lab\'s nodes'
complete -c moslab -n '__mig_at 1 --lab' -a down -d 'remove a lab completely, even a broken one'
complete -c moslab -n '__mig_at any --link,--speed,--cpus,--set,--hide up' -s h -l help -d 'show this help message and exit'
complete -c moslab -n '__mig_at any --link,--speed,--cpus,--set,--hide up' -l link -x -d 'speed of each node\'s link, as 1gbit or 100mbit (default: unlimited)'
complete -c moslab -n '__mig_at any --link,--speed,--cpus,--set,--hide up' -l speed -x -d 'give a node this share of a node\'s CPU time (0.01-1)'
complete -c moslab -n '__mig_at any --link,--speed,--cpus,--set,--hide up' -l cpus -x -d 'CPUs that each node may use (default: 0.9 x cores / N)'
complete -c moslab -n '__mig_at any --link,--speed,--cpus,--set,--hide up' -l set -x -d 'setting of every omdiscd.toml'
complete -c moslab -n '__mig_at any --link,--speed,--cpus,--set,--hide up' -l hide -x -d 'hide a file or directory of the machine in the nodes'
complete -c moslab -n '__mig_at any --link,--speed,--cpus,--set,--hide up' -l web -d 'serve the pool\'s web page on this machine\'s loopback; print its address and login'
complete -c moslab -n '__mig_at any --link,--speed,--cpus,--set,--hide up' -l no-wait -d 'return without waiting until the daemons see each other'
complete -c moslab -n '__mig_at 1 --link,--speed,--cpus,--set,--hide up'
complete -c moslab -n '__mig_at any -u,--user run' -s h -l help -d 'show this help message and exit'
complete -c moslab -n '__mig_at any -u,--user run' -s u -l user -x -d 'as this user: a number or a name (default: root)'
complete -c moslab -n '__mig_at 1 -u,--user run' -a '(__mig_nodes)'
complete -c moslab -n '__mig_at 2+ -u,--user run' -a '(__mig_command 2 -u,--user)'
complete -c moslab -n '__mig_at any -u,--user spawn' -s h -l help -d 'show this help message and exit'
complete -c moslab -n '__mig_at any -u,--user spawn' -s u -l user -x -d 'as this user: a number or a name (default: root)'
complete -c moslab -n '__mig_at 1 -u,--user spawn' -a '(__mig_nodes)'
complete -c moslab -n '__mig_at 2+ -u,--user spawn' -a '(__mig_command 2 -u,--user)'
complete -c moslab -n '__mig_at any - start' -s h -l help -d 'show this help message and exit'
complete -c moslab -n '__mig_at any - start' -l no-wait -d 'return without waiting until the daemons see each other'
complete -c moslab -n '__mig_at 1 - start' -a '(__mig_nodes)'
complete -c moslab -n '__mig_at any - restart-daemon' -s h -l help -d 'show this help message and exit'
complete -c moslab -n '__mig_at any - restart-daemon' -l no-wait -d 'return without waiting until the daemons see each other'
complete -c moslab -n '__mig_at 1 - restart-daemon' -a '(__mig_nodes)'
complete -c moslab -n '__mig_at any - kill' -s h -l help -d 'show this help message and exit'
complete -c moslab -n '__mig_at 1 - kill' -a '(__mig_nodes)'
complete -c moslab -n '__mig_at any - cut' -s h -l help -d 'show this help message and exit'
complete -c moslab -n '__mig_at 1 - cut' -a '(__mig_nodes)'
complete -c moslab -n '__mig_at any - heal' -s h -l help -d 'show this help message and exit'
complete -c moslab -n '__mig_at 1 - heal' -a '(__mig_nodes)'
complete -c moslab -n '__mig_at any - status' -s h -l help -d 'show this help message and exit'
complete -c moslab -n '__mig_at any - status' -l json -d 'print JSON'
complete -c moslab -n '__mig_at any - down' -s h -l help -d 'show this help message and exit'

complete -c omdiscd -f
complete -c omdiscd -s h -l help -d 'show this help message and exit'
complete -c omdiscd -s i -x -d 'interfaces on which to look for other nodes'
complete -c omdiscd -s n -d 'stay in the foreground (it always does; accepted as in openMosix)'
complete -c omdiscd -s c -r -F -d 'configuration file (default: /etc/mig/omdiscd.toml)'
complete -c omdiscd -l check-config -d 'print the configuration in effect and the file that sets each value; exit with status 2 if it is invalid'
complete -c omdiscd -l print-config -d 'print a configuration file with every key, its default and what it means'
complete -c omdiscd -l print-unit -d 'print a systemd unit that runs this omdiscd'
complete -c omdiscd -l print-sleep-unit -d 'print a systemd unit that sends the guests away before a suspend'
complete -c omdiscd -l debug -d 'log debug messages too'
complete -c omdiscd -l version -d 'show program\'s version number and exit'

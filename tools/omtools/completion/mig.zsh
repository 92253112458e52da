#compdef migrate mosrun mosps mosctl mosmon moslab omdiscd
# Completion of the commands of openMosix in userspace for zsh.  Made by `python -m omdev.manual` from the commands' parsers.
# Installed where zsh looks ($fpath) as _mig; else, after compinit: source <(mosctl completion zsh)

_mig_ask() { # nodes or processes, with what they are
    local -a found
    found=(${(f)"$(mosctl completion $1 2>/dev/null)"})
    found=(${found//:/\\:})
    found=(${found/$'\t'/:})
    _describe -t $1 $1 found
}
_mig_nodes() { _mig_ask nodes }
_mig_processes() { _alternative 'guests:process of the pool:_mig_ask processes' 'processes:process:_pids' }
_mig_destinations() { _alternative 'nodes:node:_mig_ask nodes' 'words:destination:(home balance)' }
_mig_lists() { compset -P '*,'; _mig_ask nodes }

_mig_migrate() {
    _arguments \
        '(-h --help)-h[show this help message and exit]' \
        '(-h --help)--help[show this help message and exit]' \
        '--version[show program'\''s version number and exit]' \
        '--checkpoint[checkpoint the process to this machine'\''s disk instead of moving it; it is restarted if its node dies]' \
        '--dry-run[show what would be done and every obstacle, without changing anything]' \
        '--json[print pid, from, to, pause_ms, total_ms, bytes, rounds, mode as JSON]' \
        '--timeout[abort and roll back the move after S seconds]:S: ' \
        '--mode[memory transfer\: pre-copy, pre-copy-only (nothing after the pause), post-copy, full (all in the pause); default\: auto]:mode:(auto pre-copy pre-copy-only post-copy full)' \
        '--free[the balancer may move it again at once, not only after hand_hold_s (omdiscd.toml)]' \
        '--own-sockets[declare, permanently, that only its own processes use its named unix sockets, so these move too]' \
        '--limit[limit the transfer before the pause to MBIT megabits per second]:MBIT: ' \
        '1:PID:_mig_processes' \
        '2::{NODE|home|balance}:_mig_destinations'
}

_mig_mosrun() {
    _arguments \
        '-b[on the best node at once, before its first instruction]' \
        '-h[at home\: the balancer never moves it]' \
        '-L[locked\: it stays where it starts; migrate still moves it]' \
        '-S[only its own processes use its named unix sockets\: they move too]' \
        '-q[quiet\: do not warn when no omdiscd answers, or options do nothing]' \
        '-N[on this node at once]:NODE:_mig_nodes' \
        '-j[on the best of these nodes, given as n1,n2,…]:NODES:_mig_lists' \
        '-A[survive node failures\: take a checkpoint this often (30s, 1h),]:MINUTES: ' \
        '--anywhere[use only CPU features that all nodes have]' \
        '--children[CMD stays at home, and the balancer spreads its descendants]' \
        '--strict[with -A\: kill it if its output differs after a restart]' \
        '--keep[with -A\: keep the last N checkpoints, also if it fails]:N: ' \
        '--help[print help]' \
        '--version[print the version]' \
        '(-)1:command: _command_names -e' '*::arguments: _normal'
}

_mig_mosps() {
    _arguments \
        '(-h --help)-h[show this help message and exit]' \
        '(-h --help)--help[show this help message and exit]' \
        '--version[show program'\''s version number and exit]' \
        '(-a --all)-a[show all users'\'' processes (the default for root)]' \
        '(-a --all)--all[show all users'\'' processes (the default for root)]' \
        '--pool[list the processes of all nodes]' \
        '--json[print a list of objects\: pid, home, where, state, nmigs, locked, cantmove, cpu_s, rss, uid, comm, arriving, holder, waiting_for, waiting_s, ports, stands, root]'
}

_mig_mosctl() {
    local context state state_descr line
    typeset -A opt_args
    local -a verbs
    verbs=(
        'status:show every node of the pool, or one'
        'whois:print a node'\''s id, name and address'
        'isup:check whether a node is up: prints yes or no; exit status 0 or 1'
        'getload:print a node'\''s load, in processes per standard CPU'
        'getspeed:print a node'\''s speed, relative to a standard CPU'
        'getmem:print a node'\''s memory available to programs, in bytes'
        'getfree:print a node'\''s unused memory in bytes, not counting caches; -1 if unknown'
        'getutil:print a node'\''s utilizability: per cent of the last 10 s not lost to waiting for memory'
        'block:make a node refuse new guests; its current guests stay'
        'noblock:let a node accept guests again'
        'lock:keep the balancer from moving a process; migrate still moves it'
        'unlock:let the balancer move a process again'
        'why:show what each node would cost a process, and why it stays or goes'
        'setspeed:set this node'\''s speed until the next boot, relative to a standard CPU; 0: as measured'
        'stay:disable automatic moves away from this node'
        'nostay:enable automatic moves from this node again'
        'lstay:disable automatic moves of this node'\''s own processes; guests may still leave'
        'nolstay:enable automatic moves of this node'\''s own processes'
        'quiet:freeze the advertised load and stop balancing'
        'noquiet:resume advertising the load and balancing'
        'mask:restrict a process to the given nodes; does not move it now'
        'events:show what moved where and why, oldest first'
        'metrics:print this node'\''s metrics in Prometheus'\''s format'
        'checkpoints:show the checkpoints on this machine'\''s disk, or remove those of a job that is gone'
        'recover:restart a job from its checkpoint, for example after a reboot; exits with the job'\''s status'
        'export:stop a job and move its checkpoint into a directory, from which any node can resume it'
        'resume:continue your job from the directory that export has written; exits with the job'\''s status'
        'pool:show whether this node is in the pool, why not, who is logged in, and when it rejoins'
        'expel:block a node, evict its guests, and wait until all have left'
        'bring:bring all guests whose home is this node back home, and wait for them'
        'pam:install, remove or show the PAM line that reports logins to omdiscd'
        'service:show, add or remove an address at which several nodes serve as one'
        'hpcfs:mount openMosix'\''s /proc/hpc on a directory, until it is unmounted or this command is ended'
        'setup:install whatever is missing: compiled helpers, a CRIU that suits the kernel, and the packages they need'
        'doctor:check this machine and suggest a remedy for each problem; exit status 1 if a check fails'
        'key:create, show, install or rotate the cluster key; the manual explains rotation without downtime'
        'invite:print the command that joins other machines to the pool; creates a pool if there is none'
        'join:join this machine to a pool, using the command that mosctl invite printed there'
        'netboot:let machines without an installation boot from the network into the pool'
        'reload:reload omdiscd'\''s configuration and keys; prints what changed and what needs a restart'
        'completion:print a shell'\''s completion script for all commands'
    )
    _arguments \
        -C \
        '(-h --help)-h[show this help message and exit]' \
        '(-h --help)--help[show this help message and exit]' \
        '--version[show program'\''s version number and exit]' \
        '1:verb:->verb' \
        '*::argument:->rest'
    case $state in
        verb) _describe -t verbs verb verbs ;;
        rest)
            case $words[1] in
                status)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' \
                        '1::NODE:_mig_nodes' ;;
                whois)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' \
                        '1::NODE:_mig_nodes' ;;
                isup)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' \
                        '1::NODE:_mig_nodes' ;;
                getload)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' \
                        '1::NODE:_mig_nodes' ;;
                getspeed)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' \
                        '1::NODE:_mig_nodes' ;;
                getmem)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' \
                        '1::NODE:_mig_nodes' ;;
                getfree)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' \
                        '1::NODE:_mig_nodes' ;;
                getutil)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' \
                        '1::NODE:_mig_nodes' ;;
                block)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' \
                        '1::NODE:_mig_nodes' ;;
                noblock)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--for[lift only the block that expel --for NAME has set on this node]:NAME: ' \
                        '--json[print JSON]' \
                        '1::NODE:_mig_nodes' ;;
                lock)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' \
                        '1:PID:_mig_processes' ;;
                unlock)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' \
                        '1:PID:_mig_processes' ;;
                why)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' \
                        '1:PID:_mig_processes' ;;
                setspeed)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' \
                        '1:SPEED: ' ;;
                stay)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' ;;
                nostay)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' ;;
                lstay)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' ;;
                nolstay)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' ;;
                quiet)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' ;;
                noquiet)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' ;;
                mask)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' \
                        '1:PID:_mig_processes' \
                        '2:NODES:_mig_lists' ;;
                events)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--follow[(-f) keep printing events as they happen]' \
                        '--pool[show the events of all nodes, each with its node'\''s name]' \
                        '--since[show only the last S seconds]:S: ' \
                        '--json[print JSON]' ;;
                metrics)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' \
                        '1::file:(alerts dashboard)' ;;
                checkpoints)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' \
                        '1::action:(drop)' \
                        '2::CHECKPOINT: ' ;;
                recover)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--force[even after a power failure, with changed inputs, or if a silent node may run it]' \
                        '--json[print JSON]' \
                        '1:CHECKPOINT: ' ;;
                export)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' \
                        '1:PID|CHECKPOINT: ' \
                        '2:DIR: ' ;;
                resume)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--force[even if it was resumed before, or the job'\''s files have changed]' \
                        '--json[print JSON]' \
                        '1:DIR: ' ;;
                pool)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' ;;
                expel)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--fast[send all guests straight home, for a machine that is about to go down]' \
                        '--for[set a separate block on this node, which only noblock --for NAME lifts]:NAME: ' \
                        '--json[print JSON]' \
                        '1::NODE:_mig_nodes' ;;
                bring)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' ;;
                pam)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' \
                        '1:action:(install remove show)' \
                        '*:FILE:_files' ;;
                service)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--interface[add\: the clients'\'' interface (default\: that of the address'\''s subnet)]:NAME: ' \
                        '--vrid[add\: the VRRP router ID (default\: derived from the address)]:N: ' \
                        '--json[print JSON]' \
                        '1::action:(add remove)' \
                        '2::NAME: ' \
                        '3::ADDRESS: ' \
                        '4::PORT,...: ' ;;
                hpcfs)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' \
                        '1:DIR: ' ;;
                setup)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--check[only list what is missing; exit status 1 if anything is]' \
                        '--update[also fetch updates of the private CRIU and its libraries]' \
                        '--json[print JSON]' ;;
                doctor)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' ;;
                key)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' \
                        '1:action:(new show install use drop)' \
                        '2::FILE:_files' ;;
                invite)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--minutes[how long the invitation is valid (default\: 15)]:N: ' \
                        '--uses[how many machines may join with it (default\: any number)]:N: ' \
                        '--json[print JSON]' \
                        '1::action:(list withdraw)' \
                        '2::NAME: ' ;;
                join)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--force[leave the pool that this machine is in; its key is kept]' \
                        '--json[print JSON]' \
                        '1:ADDR\[\:PORT\]: ' \
                        '2:TOKEN: ' ;;
                netboot)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--include[build\: more Debian packages, such as firmware]:PACKAGE,...: ' \
                        '--mirror[build\: the Debian mirror (default\: this machine'\''s, if it runs Debian)]:URL: ' \
                        '--config[serve\: the omdiscd.toml of the machines (default\: an empty one)]:FILE:_files' \
                        '--append[serve\: more arguments for the machines'\'' kernel]:TEXT: ' \
                        '--port[serve\: the TCP port for HTTP (default\: 7232)]:N: ' \
                        '--json[print JSON]' \
                        '1:action:(build serve list accept reject window)' \
                        '*:ARG: ' ;;
                reload)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' ;;
                completion)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' \
                        '1:what:(bash zsh fish nodes processes)' ;;
            esac ;;
    esac
}

_mig_mosmon() {
    _arguments \
        '(-h --help)-h[show this help message and exit]' \
        '(-h --help)--help[show this help message and exit]' \
        '--version[show program'\''s version number and exit]' \
        '-w[wide numbering of the nodes]' \
        '-v[vertical numbering]' \
        '-V[tight vertical numbering]' \
        '-a[automatic numbering (default)]' \
        '-l[show load (default)]' \
        '-L[show load on a log scale]' \
        '-s[show speed, and the number of CPUs]' \
        '-m[show memory]' \
        '-r[show raw memory]' \
        '-u[show utilizability]' \
        '-d[show dead nodes too]' \
        '-t[show totals]' \
        '--view[begin with this view]:view:(chart processes nodes events)' \
        '1::+N: '
}

_mig_moslab() {
    local context state state_descr line
    typeset -A opt_args
    local -a verbs
    verbs=(
        'up:create a lab and start its nodes'
        'run:run a command in a node and wait for it'
        'spawn:start a command in a node; print its PID there'
        'start:boot a node after kill: same disk; /run, /tmp and uptime are reset'
        'restart-daemon:stop the node'\''s omdiscd if it runs, and start it'
        'kill:simulate a power loss: disconnect the node and kill all its processes'
        'cut:drop every packet on the node'\''s link, without a loss of carrier'
        'heal:restore the node'\''s link after cut'
        'status:show the lab'\''s nodes'
        'down:remove a lab completely, even a broken one'
    )
    _arguments \
        -C \
        '(-h --help)-h[show this help message and exit]' \
        '(-h --help)--help[show this help message and exit]' \
        '--version[show program'\''s version number and exit]' \
        '--lab[which lab (default\: $MOSLAB, else '\''lab'\'')]:NAME: ' \
        '1:verb:->verb' \
        '*::argument:->rest'
    case $state in
        verb) _describe -t verbs verb verbs ;;
        rest)
            case $words[1] in
                up)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--link[speed of each node'\''s link, as 1gbit or 100mbit (default\: unlimited)]:RATE: ' \
                        '--speed[give a node this share of a node'\''s CPU time (0.01-1)]:NODE=X: ' \
                        '--cpus[CPUs that each node may use (default\: 0.9 x cores / N)]:X: ' \
                        '--set[setting of every omdiscd.toml]:KEY=VALUE: ' \
                        '--hide[hide a file or directory of the machine in the nodes]:PATH: ' \
                        '--web[serve the pool'\''s web page on this machine'\''s loopback; print its address and login]' \
                        '--no-wait[return without waiting until the daemons see each other]' \
                        '1::N: ' ;;
                run)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '(-u --user)-u[as this user\: a number or a name (default\: root)]:UID: ' \
                        '(-u --user)--user[as this user\: a number or a name (default\: root)]:UID: ' \
                        '1:NODE:_mig_nodes' \
                        '(-)2:command: _command_names -e' '*::arguments: _normal' ;;
                spawn)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '(-u --user)-u[as this user\: a number or a name (default\: root)]:UID: ' \
                        '(-u --user)--user[as this user\: a number or a name (default\: root)]:UID: ' \
                        '1:NODE:_mig_nodes' \
                        '(-)2:command: _command_names -e' '*::arguments: _normal' ;;
                start)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--no-wait[return without waiting until the daemons see each other]' \
                        '1:NODE:_mig_nodes' ;;
                restart-daemon)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--no-wait[return without waiting until the daemons see each other]' \
                        '1:NODE:_mig_nodes' ;;
                kill)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '1:NODE:_mig_nodes' ;;
                cut)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '1:NODE:_mig_nodes' ;;
                heal)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '1:NODE:_mig_nodes' ;;
                status)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' \
                        '--json[print JSON]' ;;
                down)
                    _arguments \
                        '(-h --help)-h[show this help message and exit]' \
                        '(-h --help)--help[show this help message and exit]' ;;
            esac ;;
    esac
}

_mig_omdiscd() {
    _arguments \
        '(-h --help)-h[show this help message and exit]' \
        '(-h --help)--help[show this help message and exit]' \
        '-i[interfaces on which to look for other nodes]:IF\[,IF\]: ' \
        '-n[stay in the foreground (it always does; accepted as in openMosix)]' \
        '-c[configuration file (default\: /etc/mig/omdiscd.toml)]:FILE:_files' \
        '--check-config[print the configuration in effect and the file that sets each value; exit with status 2 if it is invalid]' \
        '--print-config[print a configuration file with every key, its default and what it means]' \
        '--print-unit[print a systemd unit that runs this omdiscd]' \
        '--print-sleep-unit[print a systemd unit that sends the guests away before a suspend]' \
        '--debug[log debug messages too]' \
        '--version[show program'\''s version number and exit]'
}

_mig() {
    # the file of a function that zsh loads runs at its first call
    local -a _comp_priv_prefix
    _mig_$service "$@"
}

if [[ $funcstack[1] == _mig ]]; then _mig "$@"; else compdef _mig migrate mosrun mosps mosctl mosmon moslab omdiscd; fi

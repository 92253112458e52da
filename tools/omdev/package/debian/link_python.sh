# Points the virtual environment to the machine's Python, or fails and changes nothing.
link_python() {
	for directory in /usr/bin /usr/local/bin; do
		python=$directory/python@VERSION@
		# users run the commands too, so one below /root does not do
		if setpriv --reuid=65534 --regid=65534 --clear-groups "$python" -I -c 'import ctypes, ssl' 2>/dev/null; then
			install -d -m 755 /usr/lib/mig /usr/lib/mig/bin
			echo "home = $directory
include-system-site-packages = false" >/usr/lib/mig/pyvenv.new
			chmod 644 /usr/lib/mig/pyvenv.new
			mv /usr/lib/mig/pyvenv.new /usr/lib/mig/pyvenv.cfg
			ln -sfn "$python" /usr/lib/mig/bin/python
			return 0
		fi
	done
	echo "openmosix-userspace: this package needs python@VERSION@ in /usr/bin or /usr/local/bin (a symlink will do), for all users and" \
		"with the modules ctypes and ssl. Nothing was changed. Install it, or build the package for this machine's Python: make deb PYTHON3=..." >&2
	return 1
}

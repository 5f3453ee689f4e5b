#!/bin/sh
# Stands in for systemctl where systemd is not the first process. It runs a unit's own ExecStart line as its User, and
# applies none of its other settings.
set -eu
verb= units= property= now= bare=
while [ $# -gt 0 ]; do
    case $1 in
        --now) now=yes ;;
        --value) bare=yes ;;
        --property=*) property=${1#*=} ;;
        -p | --property) property=$2; shift ;;
        -*) ;;
        *) if [ -z "$verb" ]; then verb=$1; else units="$units ${1%.service}"; fi ;;
    esac
    shift
done

setting() {
    cat "/usr/local/lib/systemd/system/$unit.service" "/usr/lib/systemd/system/$unit.service" 2>/dev/null | sed -n "s/^$1=//p"
}
is_active() {
    [ -e "/run/$unit.pid" ] && kill -0 "$(cat "/run/$unit.pid")" 2>/dev/null
}

for unit in $units; do
    case $verb$now in
        start | enableyes)
            is_active && continue
            user=$(setting User)
            setpriv --reuid="$user" --regid="$user" --init-groups --no-new-privs setsid $(setting ExecStart) \
                </dev/null >>"/run/$unit.log" 2>&1 &
            echo $! >"/run/$unit.pid"
            ;;
        stop | disableyes)
            if is_active; then kill "$(cat "/run/$unit.pid")"; fi
            while is_active; do sleep 0.05; done
            ;;
        is-active) is_active ;;
        is-failed) ! is_active ;;
        show)
            for name in $(echo "$property" | tr , ' '); do
                [ -n "$bare" ] || printf %s= "$name"
                if [ "$name" != LoadState ]; then echo "$(setting "$name")"
                elif [ -n "$(setting ExecStart)" ]; then echo loaded
                else echo not-found; fi
            done
            ;;
        *) echo "systemctl $verb is not supported here" >&2; exit 1 ;;
    esac
done

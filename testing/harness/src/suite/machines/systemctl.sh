#!/bin/sh
# Stands in for systemctl where systemd is not the first process. It runs a unit's own ExecStart line as its User, and
# applies none of its other settings. No unit starts while /run/refuse exists.
set -eu
verb= units= property= now= bare=
while [ $# -gt 0 ]; do
    case $1 in
        --now) now=yes ;;
        --value) bare=yes ;;
        --property=*) property=${1#*=} ;;
        -p | --property) property=$2; shift ;;
        -*) ;;
        *.service | *.timer) units="$units $1" ;;
        *) if [ -z "$verb" ]; then verb=$1; else units="$units $1.service"; fi ;;
    esac
    shift
done

setting() {
    cat "/usr/local/lib/systemd/system/$unit" "/usr/lib/systemd/system/$unit" 2>/dev/null | sed -n "s/^$1=//p"
}
is_active() {
    [ -e "/run/$unit.pid" ] && kill -0 "$(cat "/run/$unit.pid")" 2>/dev/null
}
times_ready() {
    grep -c ' serving ' "$log" || true
}
fail() {
    echo "$1" >&2
    exit 1
}
start() {
    [ -n "$(setting Description)" ] || fail "Unit $unit not found"
    [ ! -e /run/refuse ] || fail "Job for $unit failed"
    if is_active || [ -z "$(setting ExecStart)" ]; then return; fi
    touch "$log"
    user=$(setting User) before=$(times_ready)
    env -C / setpriv --reuid="$user" --regid="$user" --init-groups --no-new-privs setsid $(setting ExecStart) \
        </dev/null >>"$log" 2>&1 &
    echo $! >"/run/$unit.pid"
    [ "$(setting Type)" = notify ] || return 0
    while [ "$(times_ready)" = "$before" ]; do
        is_active || fail "Job for $unit failed: $(tail -n 3 "$log")"
        sleep 0.05
    done
}
stop() {
    if is_active; then kill "$(cat "/run/$unit.pid")"; fi
    while is_active; do sleep 0.05; done
    rm -f "/run/$unit.pid"
}

for unit in $units; do
    log=/var/log/$unit.log
    case $verb in
        start) start ;;
        stop) stop ;;
        restart) stop; start ;;
        try-restart) if is_active; then stop; start; fi ;;
        enable) touch "/run/$unit.enabled"; [ -z "$now" ] || start ;;
        disable) rm -f "/run/$unit.enabled"; [ -z "$now" ] || stop ;;
        is-enabled) [ -e "/run/$unit.enabled" ] ;;
        is-active) is_active ;;
        is-failed) [ -e "/run/$unit.pid" ] && ! is_active ;;
        show)
            for name in $(echo "$property" | tr , ' '); do
                [ -n "$bare" ] || printf %s= "$name"
                if [ "$name" != LoadState ]; then echo "$(setting "$name")"
                elif [ -n "$(setting Description)" ]; then echo loaded
                else echo not-found; fi
            done
            ;;
        *) fail "systemctl $verb is not supported here" ;;
    esac
done

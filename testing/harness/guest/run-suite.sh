#!/bin/bash
# Runs the harness's task `suite` with these arguments, and powers off.
. testing/harness/guest/boot.sh
ip address add 192.0.2.1/24 dev lo
printf '127.0.0.1 localhost\n192.0.2.1 gateway1\n' >/etc/hosts
cp -r /guest/shared/bin /guest/tmp/
mkdir /guest/tmp/s

mooseng-harness suite "$@" --binary /guest/tmp/bin/mooseng --scratch /guest/tmp/s --port-base 22000 </dev/null
status=$?
if [ "$status" != 0 ]; then
    dmesg | tail -n 20
    # The host keeps the logs of a failed suite.
    (cd /guest/tmp && find s -xdev -name '*.log' -exec cp --parents -t /guest/shared {} +)
fi
echo "$status" >/guest/shared/status
busybox poweroff -nf

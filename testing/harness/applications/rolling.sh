# The workloads of `bench --suite rolling`. Each runs in an empty directory, and prints the milliseconds of its steps.
# It follows postgres-snapshots.sh. $SNAPSHOTS is the number of snapshots that are kept, or 0 for none.

# Runs a command $ROUNDS times, with a snapshot before each.
rounds() {
    local round begun spent=0
    for ((round = 1; round <= ROUNDS; round++)); do
        if ((SNAPSHOTS > 0)); then mooseng snapshot create . "$round" >&2; fi
        if ((SNAPSHOTS > 0 && round > SNAPSHOTS)); then mooseng snapshot remove . $((round - SNAPSHOTS)) >&2; fi
        begun=$(date +%s%N)
        "$@" >&2
        spent=$((spent + $(date +%s%N) - begun))
    done
    echo $((spent / 1000000))
}

prepare_pgbench() {
    install -d -o 65534 -m 700 db
    (as_nobody initdb --data-checksums --no-sync db)
    start db 1
    pgbench --initialize --quiet --scale 5
    stop
}

transactions() {
    pgbench --no-vacuum --client 2 --transactions 20
    psql -c checkpoint
}

run_pgbench() {
    start db 1
    rounds transactions
    stop
}

prepare_qcow2() {
    qemu-img create -f qcow2 image 256M
    qemu-io -c 'write -P 1 0 256M' image
}

guest_writes() {
    local commands=() count
    for ((count = 0; count < 25; count++)); do
        commands+=(-c "write -P $((RANDOM % 200 + 2)) $(((RANDOM * 2 + RANDOM % 2) * 4096)) 4k")
    done
    qemu-io -t writeback "${commands[@]}" image
}

run_qcow2() {
    RANDOM=1
    rounds guest_writes
    qemu-img check image >&2
}

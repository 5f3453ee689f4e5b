# PostgreSQL under pgbench in db, and in the clone of a snapshot of it.
for bin in /usr/lib/postgresql/*/bin; do PATH=$bin:$PATH; done
export PGHOST=$LOCAL PGDATABASE=postgres PGUSER=nobody

as_nobody() { exec setpriv --reuid 65534 --regid 65534 --clear-groups --pdeathsig KILL "$@"; }

# Starts a server on a directory and a port. It ends with the shell.
start() {
    export PGPORT=$2
    as_nobody postgres -D "$1" -k "$LOCAL" -h '' -c shared_buffers=4MB -c recovery_init_sync_method=syncfs 2>"$LOCAL/$1.log" &
    server=$!
    until pg_isready -q; do
        kill -0 "$server" || { cat "$LOCAL/$1.log" >&2; false; }
        sleep 0.2
    done
}

stop() {
    kill -INT "$server"
    wait "$server"
}

load() {
    install -d -o 65534 -m 700 db
    (as_nobody initdb --data-checksums --no-sync --wal-segsize 1 db)
    start db 1
    psql -c 'create extension amcheck'
    pgbench --initialize --quiet --init-steps dtGp
    until [[ -e $LOCAL/stop ]]; do
        psql -c checkpoint
        pgbench --no-vacuum --client 3 --transactions 20
        touch "$LOCAL/running"
    done
    stop
}

take() {
    psql -p 1 -Atc 'select count(*) from pgbench_history' >"$LOCAL/committed$1"
    mooseng snapshot create db "$1"
}

check() {
    local sums='(select sum(abalance) from pgbench_accounts), (select sum(bbalance) from pgbench_branches)'
    mooseng clone "db/.snapshots/$1" clone
    mooseng snapshot remove db "$1"
    rm clone/postmaster.pid
    start clone 2
    pg_amcheck --heapallindexed
    psql -Atc "select count(*) >= $(<"$LOCAL/committed$1") and sum(delta) = all (array[$sums]) from pgbench_history" | grep -x t
    stop
    rm -r clone
}

# PostgreSQL under pgbench, with its default durability settings and with page checksums.
for bin in /usr/lib/postgresql/*/bin; do PATH=$bin:$PATH; done
export PGHOST=$LOCAL PGDATABASE=postgres

prepare() {
    initdb --data-checksums --no-sync "$HERE/db"
}

serve() {
    exec postgres -D "$HERE/db" -k "$LOCAL" -h '' -c shared_buffers=4MB 2>"$LOCAL/server.log"
}

step() {
    until grep -qs 'ready to accept' "$LOCAL/server.log"; do sleep 0.1; done
    if ((STEP == 0)); then
        pgbench --initialize --quiet --init-steps dtGp
    fi
    pgbench --no-vacuum --client 3 --transactions 5
    psql -c checkpoint
}

check() {
    local sums
    # On any file system, autovacuum reports an error when it yields its table lock to pgbench, and at the shutdown.
    if sed '/received smart shutdown/,$ { /terminating autovacuum process due to administrator/d }' "$LOCAL/server.log" |
        grep -E 'WARNING|ERROR|FATAL|PANIC' | grep -v 'canceling autovacuum task'; then false; fi
    pg_checksums "$HERE/db"
    sums='(select sum(abalance) from pgbench_accounts), (select sum(bbalance) from pgbench_branches)'
    echo "select count(*) = 15 * $1 and sum(delta) = all (array[$sums]) as intact from pgbench_history" |
        postgres --single -D "$HERE/db" postgres | grep 'intact = "t"'
}

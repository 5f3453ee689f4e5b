# One SQLite database, with a writer on each mount.
sql() {
    sqlite3 -bail -cmd '.timeout 600000' "$HERE/db" "$1"
}

prepare() {
    sql 'create table t (worker, step, content, primary key (worker, step))'
}

step() {
    sql "begin immediate; insert into t values ($WORKER, $STEP, printf('%.*c%d', 20000, 'x', $STEP)); commit"
}

check() {
    test "$(sql 'pragma integrity_check')" = ok
    test "$(sql "select count(*) from t where content = printf('%.*c%d', 20000, 'x', step)")" = $(($1 + $2))
}

# One log, to which a writer on each mount appends. Every second record is synced.
FORMAT=%0900.0f

prepare() {
    seq 2000 >"$HERE/log"
}

step() {
    seq -f "$WORKER $FORMAT" "$STEP" "$STEP" >>"$HERE/log"
    if ((STEP % 2)); then sync --data "$HERE/log"; fi
}

check() {
    test "$(wc -l <"$HERE/log")" = $((2000 + $1 + $2))
    head -n 2000 "$HERE/log" | cmp - <(seq 2000)
    grep '^0 ' "$HERE/log" | cmp - <(seq -f "0 $FORMAT" 0 $(($1 - 1)))
    grep '^1 ' "$HERE/log" | cmp - <(seq -f "1 $FORMAT" 0 $(($2 - 1)))
}

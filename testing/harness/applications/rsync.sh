# Copies a changing tree through one mount, and compares it through the other. It has inline, packed and plain files.
prepare() {
    mkdir "$LOCAL/tree"
}

step() {
    local lines directory=$LOCAL/tree/$((STEP % 3))
    rm -rf "$directory"
    mkdir "$directory"
    for lines in 100 3000 30000 300000; do
        seq "$STEP" $((STEP + lines)) >"$directory/$lines-$((STEP / 6))"
    done
    rsync --archive --modify-window=-1 --delete "$LOCAL/tree/" "$THERE/tree"
    check
}

check() {
    diff --recursive --brief "$LOCAL/tree" "$HERE/tree"
}

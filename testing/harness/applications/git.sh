# Commits through one mount, and pulls through the other.
prepare() {
    git config --global user.name test
    git config --global user.email test@example.invalid
    git init --quiet "$HERE/origin"
    git init --quiet "$THERE/clone"
}

step() {
    cd "$HERE/origin"
    seq "$STEP" 20000 >"file-$((STEP % 7))"
    git add .
    git commit --quiet --message "$STEP"
    if ((STEP % 5 == 4)); then git gc --quiet; fi
    git -C "$THERE/clone" pull --quiet "$THERE/origin"
}

check() {
    local repository
    for repository in origin clone; do
        cd "$HERE/$repository"
        git fsck --full --strict
        test "$(git rev-list --count HEAD)" = "$1"
        rm .git/index
        git reset --quiet
        git diff --exit-code
    done
}

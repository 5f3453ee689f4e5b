# Snapshots and clones as a user sees them. Each function runs in the root of a mount; $OTHER is a second mount.

fails_with() {
    local said
    if said=$("${@:2}" 2>&1) || [[ $said != *"$1"* ]]; then
        echo "${*:2}: expected '$1', got '$said'" >&2
        return 1
    fi
}

as_user() { setpriv --reuid 4242 --regid 4242 --clear-groups "$@"; }
overwrite() { head -c "$3" /dev/urandom | dd of="$1" seek="$2" bs=1M oflag=seek_bytes conv=notrunc status=none; }
disk_kib() { { find "$DATA" -name '*.data' -printf '%k\n' 2>/dev/null || true; } | awk '{ sum += $1 } END { print sum + 0 }'; }
chunks() { mooseng fsck --json | grep -o '"chunks": *[0-9]*' | tr -dc 0-9; }

describe() (
    cd "$1"
    find . -printf '%p %y %m %U %n %l %T@\n' | sort
    find . -type f -exec cksum {} + | sort -k3
)

# Every kind of file keeps its content in snapshots and clones, while all of them are written.
kinds() {
    mkdir -p t/{coded,sub}
    mooseng class create coded --keep @2+1
    mooseng file class --set coded t/coded
    echo inline >t/inline
    overwrite t/packed 0 30000
    overwrite t/plain 0 3M
    overwrite t/coded/file 0 12M
    overwrite t/sparse 65M 100000
    ln t/plain t/sub/link
    ln -s plain t/symlink
    local round file before
    for round in 1 2 3; do
        describe t >"$LOCAL/$round"
        mooseng snapshot create t "$round"
        for file in inline packed plain coded/file sparse; do
            overwrite "$OTHER/t/$file" $((round * 500)) 700
        done
        truncate -s -5000 t/plain t/coded/file
        fallocate --punch-hole -o $((round << 17)) -l 65536 t/plain
        mv t/sub* "t/sub$round"
    done
    sync t/* t/coded/*
    before=$(chunks)
    mooseng clone t/.snapshots/2 old
    cp t/coded/file t/coded/copy
    mooseng clone t new
    (($(chunks) <= before))
    cmp t/coded/file t/coded/copy
    diff "$LOCAL/2" <(describe old)
    diff <(describe t) <(describe "$OTHER/new")
    for file in {old,new}/{inline,packed,plain,coded/file} t/coded/copy; do overwrite "$file" 0 9000; done
    rm -r t/* old new
    fails_with snapshots mooseng class remove coded
    for round in 2 3 1; do
        diff "$LOCAL/$round" <(describe "$OTHER/t/.snapshots/$round")
        mooseng snapshot remove t "$round"
    done
    rmdir t
}

# Rolling snapshots fill the stacks of patches, and a truncation cuts through one. Space follows the changes.
rolling() {
    mkdir -p s/coded
    mooseng file class --set coded s/coded
    local round file before
    for file in image coded/image; do overwrite "s/$file" 0 16M; done
    sync s/image s/coded/image
    cp s/image "$LOCAL/image"
    cp s/coded/image "$LOCAL/coded"
    before=$(disk_kib)
    for round in {1..40}; do
        mooseng snapshot create s "$round"
        if ((round % 10 == 0)); then cat "$LOCAL"/{image,coded} | cksum >"$LOCAL/sum$round"; fi
        head -c 5000 /dev/urandom >"$LOCAL/new"
        for file in s/image "$OTHER/s/coded/image" "$LOCAL"/{image,coded}; do
            if ((round == 25)); then truncate -s 11000000 "$file"; fi
            dd if="$LOCAL/new" of="$file" seek=$((round * 2654435 % 16000000)) oflag=seek_bytes bs=5000 conv=notrunc,fsync status=none
        done
    done
    # A change takes one block, on two servers, in two files.
    (($(disk_kib) - before < 40 * 64 * 2 * 2))
    cmp "$OTHER/s/image" "$LOCAL/image"
    cmp s/coded/image "$LOCAL/coded"
    for round in 10 20 30 40; do
        diff "$LOCAL/sum$round" <(cat "$OTHER/s/.snapshots/$round"/{image,coded/image} | cksum)
    done
    mooseng snapshot remove s {1..40}
    rm -r s
}

# A clone takes no space, also if it makes the first copies on its mount.
first_copies() {
    mkdir -p f/tree
    local file before
    for file in {1..32}; do overwrite "f/tree/$file" 0 30000; done
    mooseng sync .
    before=$(chunks)
    mooseng clone "$OTHER/f/tree" "$OTHER/f/clone"
    (($(chunks) <= before))
    rm -r f
}

# A snapshot has what another mount has only closed, and gives no user more rights.
access() {
    mkdir -m 777 a
    for file in {1..20}; do echo "$file" >"$OTHER/a/$file"; done
    install -m 600 /dev/null a/secret
    install -m 4755 /dev/null a/program
    mooseng snapshot create a s
    [[ $(as_user cat a/.snapshots/s/20) = 20 && ! -u a/.snapshots/s/program && $(ls -a a) != *.snapshots* ]]
    fails_with 'Permission denied' as_user cat a/.snapshots/s/secret
    for change in rm touch 'truncate -s 0' 'chmod 600'; do fails_with Read-only $change a/.snapshots/s/1; done
    fails_with 'of that name' mooseng snapshot create a s
    fails_with exists mooseng clone a/1 a/2
    rm a/*
    fails_with busy rmdir a
    mooseng snapshot remove a s
    rmdir a
}

restore() {
    mkdir -p r/d
    overwrite r/d/changed 0 100000
    touch r/{gone,moved,same}
    chmod 4755 r/gone
    describe r >"$LOCAL/r"
    mooseng snapshot create r s
    overwrite r/d/changed 5 5
    rm r/gone
    mv r/moved r/there
    touch r/added
    mooseng snapshot diff r s --json | grep renamed
    diff <(mooseng snapshot diff r s | grep -vx 'M \.') <(printf '%s\n' '+ added' 'M d/changed' '- gone' 'R moved -> there')
    mooseng file class --set coded r/d
    mooseng snapshot restore r s --yes
    diff "$LOCAL/r" <(describe r)
    [[ $(mooseng file class r/d) != *coded* ]]
    test -e r/.snapshots/before-restore-*/added

    # A renamed directory keeps its quota, and nothing changes if that has no room for the result.
    mooseng quota set r/d --bytes 1KiB
    mv r/d r/e
    mkdir r/d
    truncate -s 1 r/e/changed
    fails_with 'quota exceeded' mooseng snapshot restore r s --yes
    test -s r/e/changed
    mooseng quota set r/e --bytes 150KiB
    mooseng snapshot restore r s --yes
    diff "$LOCAL/r" <(describe r)
    mooseng snapshot remove r $(ls r/.snapshots)
    rm -r r
}

# A restore needs no room for both states, and passes over flags.
restore_within_quota() {
    mkdir -p q/d
    mooseng quota set q/d --bytes 10MiB --inodes 3
    overwrite q/d/first 0 8M
    touch q/d/{second,log}
    chattr +a q/d/log
    describe q >"$LOCAL/q"
    mooseng snapshot create q s
    : >q/d/first
    overwrite q/d/second 0 8M
    echo more >>q/d/log
    mooseng snapshot restore /q s --yes
    diff "$LOCAL/q" <(describe "$OTHER/q")
    fails_with 'not permitted' rm q/d/log
    chattr -a q/d/log
    rm -r q/d
    mooseng snapshot restore q s --yes
    fails_with 'quota exceeded' touch q/d/fourth
    chattr -a q/d/log
    mooseng snapshot remove q $(ls q/.snapshots)
    rm -r q
}

# The masters complete a clone without its command, and no stage stays, not even in the trash.
jobs_on_trees() {
    mooseng class create kept --keep 2 --trash-retention 1h
    mkdir j
    mooseng file class --set kept j
    mkdir -p j/tree/{.snapshots,{1..20}}
    touch j/tree/{1..20}/{1..300}
    "${cli[@]}" clone j/tree j/copy &
    until compgen -G 'j/.mooseng-*' || [[ -e j/copy ]]; do sleep 0.01; done
    kill -KILL $! || true
    until [[ -e $OTHER/j/copy ]]; do sleep 0.1; done
    mooseng clone /j/copy /j/second
    diff <(describe j/tree) <(describe "$OTHER/j/second")
    [[ $(ls -A j | xargs) = 'copy second tree' && $(mooseng trash list j) = 'no entries' ]]
    [[ $(mooseng snapshot list) != *.clone-* ]]

    fails_with 'Permission denied' as_user "${cli[@]}" remove j/second --yes
    fails_with 'own name' mooseng remove /j/second/1/.. --yes
    fails_with 'use rm -r' unshare --mount sh -c 'mount -t tmpfs none j/second/3 && exec "$@"' - "${cli[@]}" remove j/second --yes
    mooseng remove /j/second --yes
    mooseng remove j/copy/7 --yes
    [[ ! -e $OTHER/j/second && $(mooseng trash list j/copy --json | wc -l) = 301 ]]
    for mode in 755 700; do
        mkdir -m $mode j/twice
        echo $mode >j/twice/$mode
        rm -r j/twice
    done
    mooseng trash restore j/twice
    [[ $(cat j/twice/* | xargs) = '700 755' && $(stat -c %a j/twice) = 700 ]]
    mooseng trash restore j/second
    diff <(cd j/tree && find . | sort) <(cd "$OTHER/j/second" && find . | sort)
    mooseng remove j --yes
}

# Backup mounts keep privileges and inode numbers.
prepare_backups() {
    mkdir -p b/d
    touch b/d/{program,capable,plain}
    chmod 4755 b/d/program
    setfattr -n security.capability -v 0sAQAAAgAgAAAAAAAAAAAAAAAAAAA= b/d/capable
    sleep 1
    mooseng snapshot create b 1
    mooseng snapshot create b 2
}

incremental_tar() {
    local files
    files=$(tar --xattrs --no-check-device -g "$LOCAL/state" -cvf "$LOCAL/$1.tar" -C "$2" . | grep -vc '/$' || true)
    [[ $files = "$3" && $(findmnt -no OPTIONS "$2") = ro,nosuid,* ]]
    fails_with 'backup mount' mooseng file class --set 3CP "$2/d/plain"
    fails_with 'backup mount' mooseng quota set "$2/d" --inodes 9
    diff <(cd b && find . -printf '%p %m\n' -exec stat -c %i {} +) <(cd "$2" && find . -printf '%p %m\n' -exec stat -c %i {} +)
}

check_backups() {
    mkdir "$LOCAL/unpacked"
    tar --xattrs --xattrs-include='*' -xpf "$LOCAL/1.tar" -C "$LOCAL/unpacked"
    test -u "$LOCAL/unpacked/d/program"
    getfattr -n security.capability "$LOCAL/unpacked/d/capable"
    mooseng snapshot remove b 1 2
    rm -r b
}

# Login nodes and batch jobs limit the address space.
limited_memory() {
    mkdir -p m/d
    echo one >m/d/f
    for kib in 900000 4194304; do
        (ulimit -v $kib && mooseng clone m copy-of-m)
        diff -r m copy-of-m
        rm -r copy-of-m
    done
    rm -r m
}

schedule() {
    mkdir s
    mooseng snapshot schedule s --every 1s --last 2
    until first=$(ls s/.snapshots 2>/dev/null | head -1); do sleep 0.2; done
    while [[ -e s/.snapshots/$first ]]; do sleep 0.2; done
    mooseng snapshot schedule s --remove
    (($(ls s/.snapshots | wc -l) == 2))
    mooseng snapshot remove s $(ls s/.snapshots)
}

backup() {
    overwrite kept 0 100000
    cp kept "$LOCAL/kept"
    mooseng config set backup_snapshots 1
    mooseng backup create
    rm kept
    cmp .snapshots/*/kept "$LOCAL/kept"
    mooseng config set backup_snapshots 0
    mooseng snapshot remove / $(ls .snapshots)
}

# A write that needs the merge of a stack fails if a patch is damaged on all servers. The file can still be replaced.
damaged_stack() {
    mkdir damaged
    overwrite damaged/file 0 8M
    local round copy
    for round in {1..16}; do
        mooseng snapshot create damaged "$round"
        echo "patch number $round." | dd of=damaged/file seek="$round" bs=200000 conv=notrunc,fsync status=none
    done
    mooseng snapshot create damaged last
    for copy in $(grep -rlF --include='*.data' 'patch number 16.' "$DATA"); do overwrite "$copy" 3200000 10; done
    fails_with 'Input/output error' dd if=/dev/zero of=damaged/file count=1 conv=notrunc,fsync
    echo new >damaged/file
    diff - "$OTHER/damaged/file" <<<new
}

space_returns() {
    until (($(chunks) == 0)); do
        mooseng trash purge --all
        sleep 1
    done
}

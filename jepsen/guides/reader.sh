# The machines and the functions with which a script of pages/ follows its page. `run` starts it in new namespaces.
#
# Machine N has the address 10.0.0.N, the host name hostN, and the member nodeN. The reader is not root, and has the
# same working directory on all machines. /mnt is shared, too. bin/ stands in for sudo and systemd.
set -eu -o pipefail
shopt -s inherit_errexit
guides=$(dirname "$0")
docs=$guides/../../docs/src
packaging=$guides/../../raft-kv-server/deploy/packaging
page=$(ls "$docs"/{get-started,operate,../..}/"$2".md 2>/dev/null || true)
machines=()

fail() {
    echo "error: $*" >&2
    exit 1
}

# split PAGE: writes each block to /run/blocks/PAGE/LINE.LANGUAGE. Of a block with prompts, it takes the commands,
# and writes their output to the same name below /run/outputs.
split() {
    local dir=/run/blocks/$(basename "$1" .md)
    mkdir -p "$dir" "${dir/blocks/outputs}"
    awk -v dir="$dir" '
        /^ *```/ && file { file = ""; next }
        /^ *```/ {
            indent = index($0, "`")
            language = substr($0, indent + 3)
            file = dir "/" NR "." (language ? language : "sh")
            has_prompts = 0
            next
        }
        file {
            line = substr($0, indent)
            target = file
            if (sub(/^\$ /, "", line)) has_prompts = 1; else if (has_prompts) sub("blocks", "outputs", target)
            print line > target
        }' "$1"
}

# block_file TEXT [PAGE]: prints the path of the first block that contains TEXT.
block_file() {
    local file
    for file in $(ls -v "/run/blocks/${2:-$(basename "$page" .md)}"/*); do
        if grep -qF -- "$1" "$file"; then
            echo "$file"
            return
        fi
    done
    fail "no block contains '$1'"
}

# block TEXT [PAGE]: prints that block, and records that it was used.
block() {
    local file
    file=$(block_file "$@")
    echo "$file" >>/run/used
    cat "$file"
}

# skip TEXT REASON
skip() {
    block "$1" >/dev/null
    echo "skipped '$1': $2"
}

# on N COMMANDS: runs them as the reader.
on() {
    echo "host$1\$ $2" >&2
    nsenter --target "${machines[$1]}" --net --mount --uts \
        setpriv --reuid reader --regid reader --clear-groups --{inh,ambient}-caps=+setuid,+setgid \
        env -i --chdir /run/home HOME=/run/home USER=reader PATH=/run/bin:/usr/sbin:/usr/bin \
        bash -e -o pipefail -c "$2"
}

# follow N TEXT [SED]: runs a block. SED fills in what the page leaves to the reader.
follow() {
    local commands
    commands=$(block "$2" | sed "${3:-}")
    on "$1" "$commands"
}

# transcript N TEXT [SED]: runs a block with prompts, and compares its output with the page. An ID, a time or a revision
# on the page stands for any ID, time or revision, and … stands for any text.
transcript() {
    local output file pattern
    output=$(follow "$1" "$2" "1i exec 2>&1"$'\n'"${3:-}")
    file=$(block_file "$2")
    pattern=$(sed -E -e 's/[][\\.*^$+?(){}|]/\\&/g' \
        -e 's/…/.*/g' \
        -e 's/\b[0-9a-f]{12,}\b/[0-9a-f]+/g' \
        -e 's/[0-9-]{10}T[0-9:]{8}Z/[-0-9T:]+Z/g' \
        -e 's/revision [0-9]+/revision [0-9]+/g; s/^[0-9]+\t/[0-9]+\t/' "${file/blocks/outputs}")
    [[ $output =~ ^$pattern$ ]] || fail "the output of the block at $page:$(basename "$file" .console) is now:"$'\n'"$output"
}

# inline N COMMAND [SED]: the same for a command in a sentence or a table.
inline() {
    grep -qF -- "\`$2\`" "$page" || fail "the page does not say '$2'"
    on "$1" "$(sed "${3:-}" <<<"$2")"
}

# eventually COMMAND...
eventually() {
    local deadline=$((SECONDS + 90))
    until "$@" >/run/attempt 2>&1; do
        ((SECONDS < deadline)) || fail "$* still fails: $(cat /run/attempt)"
        sleep 0.3
    done
}

# prints PATTERN COMMAND...: the command succeeds, and its output matches.
prints() {
    local output
    output=$("${@:2}") || return
    grep -E -- "$1" <<<"$output" || { echo "expected '$1' in: $output" >&2 && false; }
}

# exits CODE COMMAND...
exits() {
    local code=0
    "${@:2}" || code=$?
    [ $code = "$1" ] || fail "the exit code is $code, not $1"
}

# machine N: creates it, with the package installed.
machine() {
    local dir=/run/host$1
    mkdir -p "$dir"/{lib,log}
    cp -a /etc "$dir"
    unshare --net --mount --uts sh -ec "
        mount --bind $dir/etc /etc; mount --bind $dir/lib /var/lib; mount --bind $dir/log /var/log
        hostname host$1; touch $dir/ready; exec sleep infinity" &
    machines[$1]=$!
    eventually test -e "$dir/ready"
    ip link add "host$1" master switch up type veth peer name eth0 netns $!
    nsenter --target $! --net --mount sh -ec "
        ip address add 10.0.0.$1/24 dev eth0; ip link set eth0 up; ip link set lo up
        useradd --system --user-group raft-kv; useradd --user-group reader
        chown reader /run/home; mkdir -p /etc/raft-kv /etc/systemd/system"
    cp "$packaging"/*.service "$dir/etc/systemd/system"
    echo "name = \"node$1\"" >"$dir/etc/raft-kv/raft-kv.toml"
}

# configure N: appends standard input to the member's settings.
configure() {
    cat >>"/run/host$1/etc/raft-kv/raft-kv.toml"
}

# install_token N: step 1 of install.md.
install_token() {
    [ -e /run/home/token ] || on "$1" "$(block 'token generate' install | sed -n 1p)"
    on "$1" "$(block 'token generate' install | sed -n 2p)"
}

# install_member N: steps 1 and 2.
install_member() {
    machine "$1"
    install_token "$1"
    block 'join =' install | configure "$1"
}

# has_voters COUNT [N]: as machine N sees it.
has_voters() {
    prints "^$1\$" on "${2:-1}" "sudo raft-kv member ls | grep -cE ' (leader|voter) '"
}

# Starts three members as install.md says, and writes the key `greeting`.
install_cluster() {
    for n in 1 2 3; do
        install_member $n
        on $n "$(block 'systemctl enable' install)"
    done
    eventually has_voters 3
    for n in 1 2 3; do
        configure $n <<<'no-create = true'
    done
    on 1 'sudo raft-kv put greeting hello'
}

# lose N...: these members lose their processes and their disks.
lose() {
    for lost; do
        on "$lost" 'sudo systemctl kill raft-kv; sudo rm -r /var/lib/raft-kv'
    done
}

# Issues the certificate of an etcd client. `$etcdctl` uses it.
issue_client() {
    on 1 'sudo raft-kv cert issue app --out app; sudo chown -R reader app'
    etcdctl='etcdctl --endpoints https://10.0.0.1:2379 --cacert app/cacert.pem --cert app/cert.pem --key app/key.pem'
}

# Enables authentication. The password of root is `first`.
enable_authentication() {
    on 1 'sudo raft-kv cert issue admin --admin --out admin; sudo chown -R reader admin'
    local admin=${etcdctl//app/admin}
    on 1 "$admin user add root:first; $admin user grant-role root root; $admin auth enable"
}

mount -t tmpfs -o mode=755 none /run
mkdir /run/{bin,home}
cp "$guides"/bin/* /run/bin
for program in "$1" $(which etcd etcdctl etcdutl); do
    touch "/run/bin/${program##*/}"
    mount --bind "$program" "/run/bin/${program##*/}"
done
mount -t tmpfs none /mnt
mkdir /mnt/backup
mount -t tmpfs none /mnt/backup
ip link add switch up type bridge
split "$docs/get-started/install.md"
split "$page"
trap '[ $? = 0 ] || tail -n 15 /run/host*/log/*.log' EXIT

source "$guides/pages/$2.sh"

shopt -s nullglob
for file in "/run/blocks/$2"/*.{sh,console}; do
    grep -qxF "$file" /run/used || fail "the block at $page:$(basename "${file%.*}") was not run"
done

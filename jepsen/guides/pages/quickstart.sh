machine 1
skip 'cargo xtask up' 'CI runs it before the tests'
follow 1 'export PATH'
follow 1 'token generate'

# start NAME: runs the two lines of this member.
start() {
    on 1 "echo \$\$ >$1.pid; exec $(block 'raft-kv start' | grep -A1 -- "--name $1")" >>"/run/host1/log/$1.log" 2>&1 &
}
for name in c a b; do start $name; done
eventually prints '^2$' follow 1 'member ls' 's/$/ | grep -c " voter "/'

# The later blocks run in the terminal of this one.
transcript 1 'cert issue' '$a export -p >terminal'
in_terminal='1i source terminal'

# The put is repeated, because the watch only sees changes that are made after it has started.
sees_change() {
    inline 1 'raft-kv put greeting hi --data-dir a' && test -e /run/watched
}
(transcript 1 'raft-kv watch' "s/\$/ --events 1/; $in_terminal" && touch /run/watched) &
eventually sees_change
transcript 1 ETCDCTL_ENDPOINTS

leader=$(follow 1 'member ls' | grep ' leader ' | grep -ow '[abc]')
kill -9 "$(cat "/run/home/$leader.pid")"
transcript 1 'still here' "$in_terminal"
start "$leader"
eventually prints 'still here' on 1 "raft-kv get greeting --data-dir $leader"

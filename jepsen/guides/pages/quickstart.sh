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
follow 1 'cert issue' '/raft-kv watch/i export -p >terminal' >/run/watch &
in_terminal='1i source terminal'
sees_change() {
    inline 1 'raft-kv put greeting hi --data-dir a' && grep -w hi /run/watch
}
eventually test -s /run/home/terminal
eventually sees_change
grep hello /run/watch
prints hello follow 1 ETCDCTL_ENDPOINTS

leader=$(follow 1 'member ls' | grep ' leader ' | grep -ow '[abc]')
kill -9 "$(cat "/run/home/$leader.pid")"
follow 1 'still here' "$in_terminal"
start "$leader"
eventually prints 'still here' on 1 "raft-kv get greeting --data-dir $leader"

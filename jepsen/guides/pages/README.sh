for n in 1 2 3; do
    install_member $n
    on $n "$(block 'systemctl enable' install)"
done
eventually has_voters 3
on 1 'sudo raft-kv put services/web web:1'

# In the README, the reader has an administrator's certificate from `cargo xtask up`.
as_administrator='s/^raft-kv/sudo raft-kv/'
transcript 1 'rollback point create' "$as_administrator"
transcript 1 'ca rotate' "$as_administrator"
prints greeting follow 1 'put greeting' "$as_administrator; /^etcdctl/d"

skip 'cargo xtask up' 'CI runs both commands'
skip 'cargo xtask build' 'the step "every jepsen suite" builds the optimized binary'

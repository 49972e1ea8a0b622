install_cluster
issue_client
on 1 'sudo raft-kv token create worker --out join'
on 2 'sudo raft-kv enroll --token-file join --endpoints 10.0.0.1:2379 --name worker --out worker'
enable_authentication
sleep 1
since="s/2026-[^ ]*/$(date -u +%FT%TZ)/"

prints 'node3.*named' exits 1 follow 1 'ca rotate --stolen' "$since"
# The client and the worker do not renew their certificates, so they are excluded.
exits 7 follow 1 'ca rotate --stolen' "$since; s/\$/ --yes/"
inline 1 'sudo raft-kv passwd USER' 's/USER/root <<<second/'
on 1 'rm token'
inline 1 'sudo raft-kv token rotate cluster --out token'
for n in 1 2 3; do install_token $n; done
lose 3
on 3 'sudo systemctl start raft-kv'
eventually has_voters 3

follow 1 'readmit --workers'
follow 1 'readmit node3' s/node3/node2/
inline 1 'sudo raft-kv node readmit NAME' s/NAME/app/
on 1 'sudo rm token'
inline 1 'sudo raft-kv token create client --out token'
on 1 'sudo chown reader token'
inline 2 'raft-kv cert renew --cert-dir DIR --endpoints LIST --token-file token' 's/DIR/app/; s/LIST/10.0.0.1:2380/'
prints hello on 2 "$etcdctl --user root:second get greeting"
prints node3 follow 1 'sudo raft-kv ca status'

for n in 1 2 3; do on $n 'sudo systemctl stop raft-kv'; done
follow 1 'recover --stolen' "$since"
on 1 'sudo systemctl start raft-kv'
eventually prints hello on 1 'sudo raft-kv get greeting'

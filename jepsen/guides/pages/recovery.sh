install_cluster
issue_client
prints hello on 3 'sudo raft-kv get greeting'
lose 1 2
on 3 'sudo systemctl stop raft-kv'
prints 'last durable entry' exits 1 follow 3 'raft-kv recover'
follow 3 'recover --yes'
eventually follow 3 'status health'
eventually prints hello on 3 'sudo raft-kv get greeting'

for n in 1 2; do on $n 'sudo systemctl start raft-kv'; done
eventually has_voters 3
prints hello on 1 "$etcdctl get greeting"

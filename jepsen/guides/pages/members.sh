install_cluster
follow 1 'raft-kv status'

install_member 4
follow 4 'systemctl enable'
eventually has_voters 4
on 4 'sudo systemctl stop raft-kv; sudo rm -r /var/lib/raft-kv'
eventually inline 1 'sudo raft-kv member rm NAME' s/NAME/node4/
prints 'raft-kv start' follow 1 'member add'

lose 2
on 2 'sudo systemctl start raft-kv'
eventually prints hello on 2 'sudo raft-kv get greeting'
eventually has_voters 3 2
inline 1 'sudo raft-kv move-leader node3'

for n in 1 2 3; do
    on $n "sudo ip address add 10.1.0.$n/24 dev eth0; sudo tee -a /etc/hosts <<<'10.1.0.2 node2.example'"
done
block advertise-addr | configure 2
block election-timeout | configure 2
on 2 'sudo systemctl restart raft-kv'
eventually prints 10.1.0.2:2380 on 1 'sudo raft-kv member ls'
follow 1 'member update'
eventually prints node2.example on 3 'sudo raft-kv member ls'
eventually on 1 'sudo raft-kv status health'

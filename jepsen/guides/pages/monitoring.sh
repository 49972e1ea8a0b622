install_cluster
prints 'linearizable_read ok' follow 1 readyz
follow 1 '-p warning'

on 1 'sudo mkdir /etc/prometheus'
follow 1 'cert issue monitoring'
files=$(block cert_file | sed -n 's/ca_file:/--cacert/p; s/cert_file:/--cert/p; s/key_file:/--key/p' | xargs)
prints etcd_server_has_leader on 1 "sudo curl -fsS $files https://10.0.0.2:2379/metrics"
follow 1 audit.log
grep cert-issue /run/home/audit.log

configure 2 <<<'metrics-tls = true'
on 2 'sudo systemctl restart raft-kv'
follow 1 'ca show'
roots=$(block server_name | sed -n 's/.*ca_file: //p')
name=$(block server_name | sed -n 's/.*server_name: //p')
eventually prints etcd_server_has_leader \
    on 1 "curl -fsS --cacert $roots --resolve $name:2381:10.0.0.2 https://$name:2381/metrics"

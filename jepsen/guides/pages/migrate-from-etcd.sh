# Patroni keeps a PostgreSQL on machine 4 writable, with a password, while etcd becomes raft-kv and then etcd again.
cluster=infra1=http://10.0.0.1:2380,infra2=http://10.0.0.2:2380,infra3=http://10.0.0.3:2380
ctl='etcdctl --endpoints 10.0.0.1:2379 --user root:secret'
postgres=$(ls -dv /usr/lib/postgresql/*/bin | tail -1)
sql="$postgres/psql -h 127.0.0.1 -U postgres -tAc"

# start_all PROGRAM
start_all() {
    for n in 1 2 3; do
        echo "User=root
ExecStart=$1 --name infra$n --data-dir /var/lib/etcd --initial-cluster $cluster \
--listen-peer-urls http://10.0.0.$n:2380 --initial-advertise-peer-urls http://10.0.0.$n:2380 \
--listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://10.0.0.$n:2379" \
            >/run/host$n/etc/systemd/system/etcd.service
        on $n 'sudo systemctl start etcd'
    done
    eventually on 1 "$ctl endpoint health --cluster"
}

stop_all() {
    on 4 'sudo systemctl stop patroni'
    for n in 1 2 3; do on $n 'sudo systemctl stop etcd'; done
}

# has_primary NAME: starts Patroni, and creates a table with this name.
has_primary() {
    on 4 'sudo systemctl start patroni'
    eventually prints '^pg$' on 1 "$ctl get /service/guide/leader"
    eventually on 4 "$sql 'create table $1 ()'"
    prints hello on 1 "$ctl get greeting"
}

# save_and_restore PROGRAM
save_and_restore() {
    follow 1 'snapshot status' "s/^etcdctl/$ctl/"
    on 1 "$ctl del greeting"
    stop_all
    for n in 1 2 3; do
        on $n 'sudo rm -rf /var/lib/etcd.old'
        follow $n 'snapshot restore' "s/--name infra1/--name infra$n/; s|urls http://10.0.0.1|urls http://10.0.0.$n|"
    done
    start_all "$1"
}

for n in 1 2 3 4; do machine $n; done
echo "User=reader
ExecStart=$PATRONI /run/patroni.yml" >/run/host4/etc/systemd/system/patroni.service
cat >/run/patroni.yml <<END
scope: guide
name: pg
restapi: {listen: "10.0.0.4:8008", connect_address: "10.0.0.4:8008"}
etcd3: {hosts: "10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379", username: root, password: secret}
bootstrap: {dcs: {ttl: 20, loop_wait: 2, retry_timeout: 8}}
postgresql:
  listen: 127.0.0.1:5432
  connect_address: 10.0.0.4:5432
  bin_dir: $postgres
  data_dir: /run/home/postgres
  pgpass: /run/home/pgpass
  parameters: {unix_socket_directories: /run/home}
  authentication: {superuser: {username: postgres}, replication: {username: postgres}}
END
start_all etcd
on 1 "$ctl put greeting hello; $ctl user add root:secret; $ctl auth enable"
has_primary first

options="--name infra1 --listen-peer-urls http://10.0.0.1:2380 --initial-advertise-peer-urls http://10.0.0.1:2380"
prints 'can take the place' follow 1 'etcd --check' "s/^etcdctl/$ctl/; s|OTHER_OPTIONS|$options --initial-cluster $cluster|"
stop_all
start_all 'raft-kv etcd'
stop_all
for n in 1 2 3; do follow $n 'mv member.etcd'; done
start_all etcd
has_primary undone

stop_all
start_all 'raft-kv etcd'
has_primary converted
web=/registry/deployments/default/web
on 1 "$ctl put $web v"
follow 1 'rollback point' "s|^kubectl delete.*|$ctl del $web|; s|^kubectl get.*|$ctl get $web \| grep v|"

save_and_restore 'raft-kv etcd'
has_primary restored
save_and_restore etcd
has_primary returned

on 4 'sudo systemctl stop patroni; sudo systemctl start raft-kv'
on 1 "$ctl auth disable"
eventually has_voters 1 4
follow 4 'make-mirror' 's/^sudo etcdctl/sudo timeout 10 etcdctl/; s/key.pem$/& || [ $? = 124 ]/'
prints hello on 4 'sudo raft-kv get greeting'

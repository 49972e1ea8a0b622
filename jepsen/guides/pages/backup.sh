install_cluster
issue_client
enable_authentication
on 1 'sudo raft-kv state create secret db --spec - <<<hunter2'

# Neither the password nor the secret may be lost silently.
exits 1 on 1 'sudo raft-kv backup create plain.rkb'
follow 1 'backup key'
prints valid follow 2 'verify nightly.rkb'
prints hello follow 1 'data-dir rehearsal' '/start/s/&$/>rehearsal.log 2>\&1 \&/; $s/$/; kill $!/; s/--limit 10//'

follow 1 'install -d -o raft-kv /mnt'
inline 1 'sudo systemctl enable --now raft-kv-archive'
eventually prints 'archived continuously' follow 1 'sudo raft-kv status | grep'
eventually on 1 'sudo raft-kv backup verify /mnt/backup --key-file backup.key'
on 1 'sudo raft-kv put later yes'
# The archive begins at a whole second.
sleep 1
time=$(date -u +%FT%T.%3NZ)
on 1 'sudo raft-kv put later no'
eventually prints REVISIONS follow 1 'ls /mnt/backup' "s/2026-[^ ]*/$time --data-dir \/mnt\/backup\/restored/"
on 1 'sudo systemctl stop raft-kv-archive'
inline 1 'sudo raft-kv backup retire-archiver'
skip 's3://' 'the step "backups in object storage" has a server for it'

lose 1 2 3
follow 2 'backup restore -'
for n in 1 3; do on $n 'sudo systemctl start raft-kv'; done
eventually has_voters 3
eventually follow 1 'status health'
prints node2 on 1 'sudo raft-kv member ls'
prints hello on 1 "$etcdctl --user root:first get greeting"
prints hidden on 1 'sudo raft-kv state show secret db'
follow 1 before-restore
eventually prints 'archived continuously' follow 1 'sudo raft-kv status | grep'
inline 1 'sudo systemctl stop raft-kv-archive'

lose 1 2 3
exits 1 follow 1 'backup restore -' '/backup restore/s/$/ --new-secrets --token-file \/etc\/raft-kv\/token/'
follow 1 'backup restore -' '/backup restore/s/$/ --new-secrets/; /systemctl start/d'
sed -i /^join/d /run/host1/etc/raft-kv/raft-kv.toml
on 1 'rm token; sudo systemctl start raft-kv'
eventually inline 1 'sudo raft-kv token rotate cluster --out token'
for n in 2 3; do
    install_token $n
    on $n 'sudo systemctl start raft-kv'
done
eventually has_voters 3
exits 1 on 1 "$etcdctl --dial-timeout 1s --command-timeout 1s get greeting"
on 1 'rm -r app'
issue_client
inline 1 'sudo raft-kv passwd USER' 's/USER/root <<<second/'
prints hello on 1 "$etcdctl --user root:second get greeting"
eventually prints 'audit: .*user-passw' on 3 'journalctl -u raft-kv'

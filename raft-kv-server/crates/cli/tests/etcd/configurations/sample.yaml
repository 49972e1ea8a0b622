# In the style of etcd's sample file: empty values, and settings that are no longer used.
name: default
data-dir:
wal-dir:
cors:
initial-cluster:
discovery:
discovery-fallback: proxy
proxy: 'off'
proxy-failure-wait: 5000
quota-backend-bytes: 0
listen-client-urls: http://localhost:2379
advertise-client-urls: http://localhost:2379
listen-peer-urls: http://localhost:2380
initial-advertise-peer-urls: http://localhost:2380
client-transport-security: { cert-file: , key-file: , trusted-ca-file: , client-cert-auth: false }
peer-transport-security: { cert-file: , key-file: , trusted-ca-file: , auto-tls: false }
force-new-cluster: false
log-level: debug
auto-compaction-retention: '1'
cipher-suites: [TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256]
tls-min-version: TLS1.2
tls-max-version: TLS1.3

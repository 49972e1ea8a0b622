name: node1
data-dir: data
advertise-client-urls: https://10.0.0.1:2379
initial-advertise-peer-urls: https://10.0.0.1:2380
initial-cluster: node1=https://10.0.0.1:2380
listen-client-urls: https://127.0.0.1:2379,https://10.0.0.1:2379
listen-client-http-urls: https://127.0.0.1:2382
listen-metrics-urls: http://127.0.0.1:2381
listen-peer-urls: https://127.0.0.1:2380,https://10.0.0.1:2380
election-timeout: 5000
heartbeat-interval: 500
experimental-initial-corrupt-check: true
logger: zap
log-outputs: [stderr]
client-transport-security:
  cert-file: tls/server.crt
  key-file: tls/server.key
  trusted-ca-file: tls/ca.crt
  client-cert-auth: true
peer-transport-security:
  cert-file: tls/server.crt
  key-file: tls/server.key
  trusted-ca-file: tls/ca.crt
  client-cert-auth: true
socket-options:
  reuse-address: true
  reuse-port: true

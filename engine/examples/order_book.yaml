# Feeds A and B. The id is the whole MoldUDP64 header, because a heartbeat has the next packet's sequence number.
storage: {directory: /tmp/order-book}
# Repeated heartbeats are copies too, and a restarted handler needs one to learn the session.
dedup: {window_ms: 1000}
inputs:
  - {udp_port: 30001, format: datagram, topic: feed, id: {bytes: 20, sequence: off}}
  - {udp_port: 30002, format: datagram, topic: feed, id: {bytes: 20, sequence: off}}
application: {request_server: '127.0.0.1:30003'}

# Runs one engine per node, on the host network. Apply it with:
#   kubectl apply --filename configs/kubernetes/eventstream.yaml
#
# First set the image, and the interface and senders in the ConfigMap. Build the image with the Containerfile in this
# directory.
apiVersion: v1
kind: Namespace
metadata:
  name: eventstream
  labels:
    # Host networking and XDP require the privileged level.
    pod-security.kubernetes.io/enforce: privileged
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: eventstream
  namespace: eventstream
# The engine does not use the Kubernetes API.
automountServiceAccountToken: false
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: eventstream
  namespace: eventstream
data:
  # configs/default.yaml explains every key.
  eventstream.yaml: |
    xdp: {interface: eth0}
    storage: {directory: /var/lib/eventstream}
    log: {format: json}
    udp:
      # The networks that may publish to any topic on UDP port 8082. Replace the first, which no host has.
      allow: [203.0.113.0/24, 127.0.0.0/8]
      # Holds the datagrams that arrive while one pod hands over to the next.
      receive_buffer_bytes: 67108864
    # Opens port 8080, so that Prometheus can scrape the pods. Until you configure users, any host
    # that can reach the node can read totals and health, but no events.
    admin: {address: 0.0.0.0}
    # To require tokens, create the Secret eventstream-access first: see docs/kubernetes.md.
    # access: {users_file: /etc/eventstream-access/users.yaml}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: eventstream
  namespace: eventstream
  labels:
    app.kubernetes.io/name: eventstream
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: eventstream
  # The new pod starts beside the old one and takes over its sockets, so that the ports stay open during an update.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  # Both pods share the admin port, so the old engine answers the new pod's first probes. This delay keeps the old pod
  # until the new one has either taken over or failed.
  minReadySeconds: 90
  template:
    metadata:
      labels:
        app.kubernetes.io/name: eventstream
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "8080"
        prometheus.io/path: /metrics
    spec:
      serviceAccountName: eventstream
      automountServiceAccountToken: false
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      # A stop waits for a slow disk, and cannot extend this limit. It normally takes under a second.
      terminationGracePeriodSeconds: 300
      securityContext:
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: eventstream
          image: eventstream:latest
          imagePullPolicy: IfNotPresent
          # With --linger, a replaced engine waits to be deleted. The kubelet would restart one that exits.
          args: [run, --take-over, --linger, --quiet, --config, /etc/eventstream/eventstream.yaml]
          env:
            # A missing file, address or interface costs only its own part, instead of failing the start.
            - {name: EVENTSTREAM_EXIT_TEMPFAIL, value: "1"}
          # No ports are declared: on the host network, they would keep a second pod from being scheduled on the node.
          securityContext:
            # Kubernetes grants added capabilities only to root.
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
              # BPF and PERFMON are needed to load the XDP program, NET_ADMIN to attach it, NET_RAW to open AF_XDP
              # sockets, and IPC_LOCK to lock their memory.
              # For ports below 1024, such as syslog's port 514, add NET_BIND_SERVICE.
              add: [BPF, PERFMON, NET_ADMIN, NET_RAW, IPC_LOCK]
          resources:
            requests:
              cpu: "1"
              memory: 512Mi
            limits:
              memory: 2Gi
          # After a crash, the engine scans the end of its event log before it responds.
          startupProbe:
            httpGet: {host: 127.0.0.1, port: 8080, path: /livez}
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {host: 127.0.0.1, port: 8080, path: /livez}
            periodSeconds: 10
            # Longer than the 60 s after which a stalled successor exits and lets this engine resume.
            failureThreshold: 9
            timeoutSeconds: 5
          # Unlike /readyz, this path needs no token when users are configured.
          readinessProbe:
            httpGet: {host: 127.0.0.1, port: 8080, path: /ready}
            periodSeconds: 5
            timeoutSeconds: 5
          volumeMounts:
            - name: configuration
              mountPath: /etc/eventstream
              readOnly: true
            - name: access
              mountPath: /etc/eventstream-access
              readOnly: true
            - name: data
              mountPath: /var/lib/eventstream
            - name: control
              mountPath: /run/eventstream
            - name: cache
              mountPath: /var/cache/eventstream-gateway
      volumes:
        - name: configuration
          configMap:
            name: eventstream
        - name: access
          secret:
            secretName: eventstream-access
            optional: true
        # Each node stores its own events.
        - name: data
          hostPath:
            path: /var/lib/eventstream
            type: DirectoryOrCreate
        # Holds the control socket, which the next pod and commands such as `eventstream status` use.
        - name: control
          hostPath:
            path: /run/eventstream
            type: DirectoryOrCreate
        # Holds the interface names from SNMP.
        - name: cache
          hostPath:
            path: /var/cache/eventstream-gateway
            type: DirectoryOrCreate

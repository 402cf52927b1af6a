# A three-node cluster. Apply it with: kubectl apply --filename configs/kubernetes/cluster.yaml
#
# First set the image, and the topics in the ConfigMap. The pods start once the Secret eventstream-access has the
# users: see docs/kubernetes.md.
apiVersion: v1
kind: Namespace
metadata:
  name: eventstream-cluster
  labels:
    pod-security.kubernetes.io/enforce: restricted
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: eventstream
  namespace: eventstream-cluster
data:
  # configs/default.yaml explains every key.
  eventstream.yaml: |
    # These three lines open the ports 8081, 8080 and 8082 to every pod that the NetworkPolicy admits.
    # Such a pod can send frames to any topic over UDP, and needs a token for everything else. To add
    # encryption, mount a Secret, and set tls and cluster.tls.
    listen: {tcp_address: 0.0.0.0}
    admin: {address: 0.0.0.0}
    udp: {allow: all}
    access: {users_file: /etc/eventstream-access/users.yaml}
    control: {socket: /run/eventstream/control.sock}
    storage: {directory: /var/lib/eventstream}
    log: {format: json}
    cluster:
      topics: ['orders/#']
      # Each pod overrides this with --node.
      node: 1
      # Serves only the pods to which the names below resolve.
      listen: 0.0.0.0:7400
      nodes:
        - {id: 1, address: 'eventstream-1.eventstream.eventstream-cluster.svc:7400'}
        - {id: 2, address: 'eventstream-2.eventstream.eventstream-cluster.svc:7400'}
        - {id: 3, address: 'eventstream-3.eventstream.eventstream-cluster.svc:7400'}
---
apiVersion: v1
kind: Service
metadata:
  name: eventstream
  namespace: eventstream-cluster
spec:
  clusterIP: None
  # A pod is ready only when there is a leader, but the pods must resolve each other's names to elect one.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: eventstream
  ports:
    - {name: clients, port: 8081}
    - {name: admin, port: 8080}
    - {name: peers, port: 7400}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: eventstream
  namespace: eventstream-cluster
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: eventstream
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 7400}]
      from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: eventstream
    - ports: [{port: 8080}, {port: 8081}, {port: 8082, protocol: UDP}]
      from:
        - namespaceSelector:
            matchLabels:
              eventstream-client: "true"
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: eventstream
  namespace: eventstream-cluster
spec:
  # A quorum needs two of the three nodes.
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: eventstream
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: eventstream
  namespace: eventstream-cluster
spec:
  serviceName: eventstream
  replicas: 3
  # Node ids start at 1.
  ordinals:
    start: 1
  # No pod becomes ready before all three have started once.
  podManagementPolicy: Parallel
  # Time for a restarted node to catch up before an update stops the next one.
  minReadySeconds: 30
  selector:
    matchLabels:
      app.kubernetes.io/name: eventstream
  template:
    metadata:
      labels:
        app.kubernetes.io/name: eventstream
    spec:
      automountServiceAccountToken: false
      # A stop waits for a slow disk, and cannot extend this limit. It normally takes under a second.
      terminationGracePeriodSeconds: 300
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: eventstream
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: eventstream
          image: eventstream:latest
          imagePullPolicy: IfNotPresent
          args: [run, --quiet, --config, /etc/eventstream/eventstream.yaml, --node, $(NODE)]
          env:
            # A missing file, address or interface costs only its own part, instead of failing the start.
            - {name: EVENTSTREAM_EXIT_TEMPFAIL, value: "1"}
            - name: NODE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
          ports:
            - {name: admin, containerPort: 8080}
            - {name: clients, containerPort: 8081}
            - {name: events, containerPort: 8082, protocol: UDP}
            - {name: peers, containerPort: 7400}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          resources:
            requests:
              cpu: "1"
              memory: 1Gi
            limits:
              memory: 2Gi
          # After a crash, the engine scans the end of its event log before it responds.
          startupProbe:
            httpGet: {port: 8080, path: /livez}
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {port: 8080, path: /livez}
            periodSeconds: 10
            timeoutSeconds: 5
          # Unlike /readyz, this path needs no token.
          readinessProbe:
            httpGet: {port: 8080, path: /ready}
            periodSeconds: 2
            timeoutSeconds: 2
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
        - name: control
          emptyDir:
            medium: Memory
        # Holds the interface names from SNMP.
        - name: cache
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            # Must hold cluster.retention_bytes, storage.retention_bytes and the dead letters.
            storage: 32Gi

# Three nodes on three machines. Clients in the cluster use --addr synod.NAMESPACE.svc:7001,
# or Redis and HTTP at synod-gateway.NAMESPACE.svc.
apiVersion: v1
kind: Service
metadata:
  name: synod
spec:
  clusterIP: None
  # The nodes must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector:
    app: synod
  ports:
    - name: synod
      port: 7001
---
# Leads only to nodes that are ready.
apiVersion: v1
kind: Service
metadata:
  name: synod-gateway
spec:
  selector:
    app: synod
  ports:
    - name: redis
      port: 6379
    - name: https
      port: 8080
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: synod
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: synod
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: synod
spec:
  serviceName: synod
  replicas: 3
  # No pod is ready before a majority runs, so they must start together.
  podManagementPolicy: Parallel
  # A rolling update would stop a pod although one with a lower number is not ready. README.md has the loop
  # that restarts the pods.
  updateStrategy:
    type: OnDelete
  selector:
    matchLabels:
      app: synod
  template:
    metadata:
      labels:
        app: synod
    spec:
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app: synod
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: synod
          # Build the Containerfile, push it, and name it here.
          image: registry.example.com/synod:0.2.0
          args:
            - start
            # If the pods have only IPv6 addresses, listen on [::] instead.
            - --listen=0.0.0.0:7001
            - --advertise=$(POD).synod.$(NAMESPACE).svc:7001
            - --join=synod-0.synod:7001,synod-1.synod:7001,synod-2.synod:7001
            - --data=/var/lib/synod
            - --certs=/etc/synod
            - --users=/etc/synod/users.toml
            # The service sends new connections to a pod for a moment after its SIGTERM.
            - --shutdown-delay=5s
          env:
            - name: POD
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
          ports:
            - name: synod
              containerPort: 7001
            - name: redis
              containerPort: 6379
            - name: https
              containerPort: 8080
          # Ready means that the node's replicas have caught up and vote, so evictions wait for that.
          readinessProbe:
            httpGet: { scheme: HTTPS, port: https, path: /ready }
            timeoutSeconds: 5
          # Reading a large snapshot takes long, and a restart would only begin it again.
          startupProbe:
            httpGet: { scheme: HTTPS, port: https, path: /health }
            timeoutSeconds: 5
            failureThreshold: 360
          livenessProbe:
            httpGet: { scheme: HTTPS, port: https, path: /health }
            timeoutSeconds: 5
            failureThreshold: 12
          resources:
            # The node refuses writes before it reaches this limit, which holds 1.25 GiB of data.
            limits:
              memory: 2Gi
            requests:
              cpu: "1"
              memory: 2Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: data
              mountPath: /var/lib/synod
            - name: certs
              mountPath: /etc/synod
              readOnly: true
            # `synod restore -` copies its input there.
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: tmp
          emptyDir: {}
        - name: certs
          secret:
            secretName: synod
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi

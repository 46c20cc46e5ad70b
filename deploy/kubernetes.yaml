# Two workers, two chat servers and the dashboard, for a project of `converge init --chat`.
# They need your PostgreSQL server and the Secret `desk`. The guide is docs/containers.md. No cluster has run this file.

# The workers have no volume: each container makes its own keys.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: desk-worker
  labels: {app: desk}
spec:
  replicas: 2
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels: {app: desk, role: worker}
  template:
    metadata:
      labels: {app: desk, role: worker}
    spec:
      terminationGracePeriodSeconds: 60  # at least 20 s more than the tasks get
      shareProcessNamespace: true  # gives the pod an init process, which reaps orphans
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: worker
          image: registry.example.org/desk:1
          command: [converge, run, --http, "0.0.0.0:9464", --set, http.public=true]
          envFrom:  # the store, the model, its key, and whatever converge.toml reads, such as the webhook of [alerts]
            - secretRef: {name: desk}
          env:
            - name: DESK_MODEL  # named, so that no pod starts without it
              valueFrom:
                secretKeyRef: {name: desk, key: DESK_MODEL}
            - name: CONVERGE_DASHBOARD_KEY  # only the dashboard gets it
              value: ""
            - name: CONVERGE_RUN__GRACE_SEC
              value: "30"
          startupProbe:
            httpGet: {path: /health, port: 9464}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 24
          readinessProbe:
            httpGet: {path: /ready, port: 9464}
            timeoutSeconds: 10
          livenessProbe:
            httpGet: {path: /health, port: 9464}
            timeoutSeconds: 10
            failureThreshold: 6
          resources:
            requests: {cpu: 100m, memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: desk-chat
  labels: {app: desk}
spec:
  replicas: 2
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels: {app: desk, role: chat}
  template:
    metadata:
      labels: {app: desk, role: chat}
    spec:
      terminationGracePeriodSeconds: 40  # more than preStop and uvicorn's timeout together
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: chat
          image: registry.example.org/desk:1
          command: [uvicorn, "web:create_web", --factory, --host, 0.0.0.0, --port, "8000", --timeout-graceful-shutdown, "20"]
          env:
            - name: CONVERGE_STORE
              valueFrom:
                secretKeyRef: {name: desk, key: CONVERGE_STORE}
            - name: PGPASSWORD
              valueFrom:
                secretKeyRef: {name: desk, key: PGPASSWORD}
            - name: DESK_MODEL
              valueFrom:
                secretKeyRef: {name: desk, key: DESK_MODEL}
          lifecycle:
            preStop:  # requests still arrive until the Service has dropped this pod
              exec:
                command: [sleep, "5"]
          startupProbe:
            httpGet: {path: /, port: 8000}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 24
          readinessProbe:
            httpGet: {path: /, port: 8000}
            timeoutSeconds: 10
          livenessProbe:
            httpGet: {path: /, port: 8000}
            timeoutSeconds: 10
            failureThreshold: 6
          resources:
            requests: {cpu: 100m, memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
---
apiVersion: v1
kind: Service
metadata:
  name: desk-chat
  labels: {app: desk}
spec:
  selector: {app: desk, role: chat}
  ports:
    - {name: http, port: 80, targetPort: 8000}
---
# The dashboard has no TLS, so it listens only inside its pod. Reach it with `kubectl port-forward`.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: desk-dashboard
  labels: {app: desk}
spec:
  replicas: 1
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels: {app: desk, role: dashboard}
  template:
    metadata:
      labels: {app: desk, role: dashboard}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: dashboard
          image: registry.example.org/desk:1
          command: [converge, dashboard, --listen, "127.0.0.1:7400"]
          env:
            - name: CONVERGE_STORE
              valueFrom:
                secretKeyRef: {name: desk, key: CONVERGE_STORE}
            - name: PGPASSWORD
              valueFrom:
                secretKeyRef: {name: desk, key: PGPASSWORD}
            - name: CONVERGE_DASHBOARD_KEY
              valueFrom:
                secretKeyRef: {name: desk, key: CONVERGE_DASHBOARD_KEY}
          readinessProbe:
            exec:
              command: [python, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:7400/')"]
            timeoutSeconds: 10
          resources:
            requests: {cpu: 100m, memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}

# kubectl create secret generic mysite --from-literal=redis-url=redis://redis:6379/0
# kubectl apply --filename kubernetes.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: group-workers
spec:
  replicas: 2
  selector:
    matchLabels:
      app: group-workers
  template:
    metadata:
      labels:
        app: group-workers
    spec:
      # Must exceed --shutdown-timeout plus 10 seconds for cleanup.
      terminationGracePeriodSeconds: 45
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
      containers:
        - name: worker
          image: registry.example.com/mysite:1.0.0
          command:
            - python
            - manage.py
            - run_group_workers
            - --processes=1
            # These are threads. If a task isn't thread-safe, remove this and raise --processes.
            - --concurrency=4
            - --conn-max-age=600
            - --shutdown-timeout=30
            - --http=8080
          ports:
            - name: http
              containerPort: 8080
          # Allow up to a minute for Django to start.
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 2
            failureThreshold: 30
          # Fails if the worker stalls, but not during a Redis outage.
          livenessProbe:
            httpGet: {path: /healthz, port: http}
          # A rollout continues only once the new worker can claim messages.
          readinessProbe:
            httpGet: {path: /readyz, port: http}
          env:
            - name: PYTHONUNBUFFERED
              value: "1"
            - name: REDIS_URL
              valueFrom:
                secretKeyRef:
                  name: mysite
                  key: redis-url
          resources:
            requests:
              cpu: 250m
              memory: 256Mi
            limits:
              memory: 512Mi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]

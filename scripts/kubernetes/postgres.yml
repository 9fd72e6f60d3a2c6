# PostgreSQL on a volume of Bramble. If its node dies, it runs on another one. docs/KUBERNETES.md has the commands.
apiVersion: v1
kind: Service
metadata:
  name: postgres
spec:
  selector: { app: postgres }
  ports: [{ port: 5432 }]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: postgres
spec:
  serviceName: postgres
  # Each replica would get a volume of its own, and be another database.
  replicas: 1
  selector:
    matchLabels: { app: postgres }
  template:
    metadata:
      labels: { app: postgres }
    spec:
      # A USB stick needs this time to take the database's pages.
      terminationGracePeriodSeconds: 120
      containers:
        - name: postgres
          image: postgres:17
          env:
            - name: POSTGRES_PASSWORD
              valueFrom:
                secretKeyRef: { name: postgres, key: password }
          volumeMounts:
            - { name: data, mountPath: /var/lib/postgresql/data }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        storageClassName: bramble
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 2Gi }

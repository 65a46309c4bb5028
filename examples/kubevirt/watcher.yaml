# The watcher for KubeVirt. Apply it in the namespace of the VMs; see docs/adapters/kubevirt.md.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: txvbcast-watch
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: txvbcast-watch
rules:
  - apiGroups: [kubevirt.io]
    resources: [virtualmachineinstances]
    resourceNames: [db-1, db-2, db-3]  # the members' VMs
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: txvbcast-watch
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: txvbcast-watch}
subjects:
  - {kind: ServiceAccount, name: txvbcast-watch}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: txvbcast-watch
spec:
  replicas: 1
  selector:
    matchLabels: {app: txvbcast-watch}
  template:
    metadata:
      labels: {app: txvbcast-watch}
    spec:
      serviceAccountName: txvbcast-watch
      containers:
        - name: watcher
          image: registry.example/txvbcast  # built from the Containerfile
          command: [vbcast, watch, kubevirt]
          args:
            - --url=https://$(KUBERNETES_SERVICE_HOST):$(KUBERNETES_SERVICE_PORT_HTTPS)  # with IPv6: https://[$(...)]:...
            - --namespace=$(NAMESPACE)
            - --token-file=/var/run/secrets/kubernetes.io/serviceaccount/token
            - --ca-file=/var/run/secrets/kubernetes.io/serviceaccount/ca.crt
            - db-1=node1
            - db-2=node2
            - db-3=node3
          env:
            - name: VBCAST_NODE
              value: 192.0.2.1,192.0.2.2,192.0.2.3
            - name: VBCAST_CA
              value: /etc/txvbcast-watch/ca.pem
            - name: VBCAST_TOKEN
              valueFrom:
                secretKeyRef: {name: txvbcast-watch, key: token}
            - name: NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
          volumeMounts:
            - {name: cluster, mountPath: /etc/txvbcast-watch, readOnly: true}
          securityContext:
            runAsNonRoot: true
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
      volumes:
        - name: cluster
          secret:
            secretName: txvbcast-watch
            items:
              - {key: ca.pem, path: ca.pem}

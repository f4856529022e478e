# This Service gives each member a DNS name. Members must find each other before they can become ready.
apiVersion: v1
kind: Service
metadata:
  {{- include "kontiki.metadata" (list . "-members" "member") | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "kontiki.selector" (list . "member") | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
---
# This Service sends clients to the members that are ready.
apiVersion: v1
kind: Service
metadata:
  {{- include "kontiki.metadata" (list . "" "member") | nindent 2 }}
spec:
  selector:
    {{- include "kontiki.selector" (list . "member") | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}

apiVersion: v2
name: weft
description: Places services across clusters and gives each an address that says how it wants to be reached
type: application
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.30.0-0"

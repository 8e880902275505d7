apiVersion: v2
name: meshfold
description: A Meshfold mesh with voters for the control log, workers for apps, and end-to-end encrypted routes over NATS
type: application
version: 0.7.0
appVersion: "0.5.0"
kubeVersion: ">=1.28.0-0"
keywords: [nats, dataflow, mesh, messaging]
annotations:
  artifacthub.io/license: Apache-2.0

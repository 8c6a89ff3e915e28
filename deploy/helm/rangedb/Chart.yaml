apiVersion: v2
name: rangedb
description: A distributed, transactional key-value database
type: application
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">=1.28.0-0"

apiVersion: v2
name: allsource
description: A partitioned, replicated event store
type: application
version: 0.14.0
appVersion: 0.14.0
kubeVersion: ">=1.23.0-0"

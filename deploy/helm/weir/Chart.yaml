apiVersion: v2
name: weir
description: Replicated build cache for BuildStream and Bazel
type: application
version: 1.4.0
appVersion: 1.4.0
kubeVersion: ">=1.30.0-0"

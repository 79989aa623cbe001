apiVersion: v2
name: ebbtide
description: An elastic POSIX file system over an S3 bucket
type: application
version: 0.3.0
appVersion: 0.3.0
kubeVersion: ">=1.30.0-0"

kind: compose
description: The greeting, as an artifact that depends on another.

build-depends:
- src.bst

config:
  # Integration commands would need a sandbox with a shell.
  integrate: false

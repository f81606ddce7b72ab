kind: import
description: The contents of files/.

sources:
- kind: local
  path: files

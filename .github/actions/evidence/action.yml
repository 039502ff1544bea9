name: Keep the evidence
description: Upload the logs, plans and traces that a failed job has left.

inputs:
  name:
    description: The name of the job.
    required: true

runs:
  using: composite
  steps:
    - name: Archive the files, whose names an artifact may not allow
      shell: bash
      run: |
        find build/ci build/simulation /tmp/groupqueue-* /tmp/pytest-of-* \
          -type f -size -50M -not -path '*/data/*' -print0 2>/dev/null \
          | tar --create --gzip --null --files-from=- --file=evidence.tar.gz || test -s evidence.tar.gz
    - uses: actions/upload-artifact@v6
      with:
        name: evidence-${{ inputs.name }}-${{ github.run_attempt }}
        path: evidence.tar.gz

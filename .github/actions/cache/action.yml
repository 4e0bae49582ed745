# The build cache also holds the results of tests. The make targets pass -count=1, so they never use those results.
name: Cache
description: Keeps Go's modules, the downloaded test servers and Go's build cache between runs in a golang image.

inputs:
  builds:
    description: The name of the build cache. Jobs that compile with different flags need different names.
    required: true
  save:
    description: Whether the job saves the caches. With "false", it only restores what another job has saved.
    default: "true"

runs:
  using: composite
  steps:
    # GitHub never updates a cache, so the keys change with the dependencies and with the servers' versions.
    - id: cache
      shell: bash
      env:
        BUILDS: ${{ inputs.builds }}
        MODULES: ${{ hashFiles('**/go.sum') }}
        SERVERS: ${{ hashFiles('tests/internal/services/**') }}
      run: |
        {
          echo "downloads-key=downloads-$GITHUB_WORKFLOW-$MODULES-$SERVERS"
          printf '%s\n' 'downloads<<END' "$(go env GOMODCACHE)" /var/cache/watermill-idempotent END
          echo "builds-key=builds-$BUILDS-$(go env GOVERSION)-$MODULES"
          echo "builds=$(go env GOCACHE)"
        } >>"$GITHUB_OUTPUT"
    - if: inputs.save == 'true'
      uses: actions/cache@v5
      with:
        key: ${{ steps.cache.outputs.downloads-key }}
        path: ${{ steps.cache.outputs.downloads }}
    - if: inputs.save == 'true'
      uses: actions/cache@v5
      with:
        key: ${{ steps.cache.outputs.builds-key }}
        path: ${{ steps.cache.outputs.builds }}
    - if: inputs.save != 'true'
      uses: actions/cache/restore@v5
      with:
        key: ${{ steps.cache.outputs.downloads-key }}
        path: ${{ steps.cache.outputs.downloads }}
    - if: inputs.save != 'true'
      uses: actions/cache/restore@v5
      with:
        key: ${{ steps.cache.outputs.builds-key }}
        path: ${{ steps.cache.outputs.builds }}

# Builds all that a release consists of, tries it, and keeps it as artifacts of the run. For a tag, it also publishes them.
name: build

on:
  push:
    branches: [main]
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # The engine uses Python's stable ABI, so one wheel serves all versions of Python.
  wheel:
    strategy:
      fail-fast: false
      matrix:
        include:
          - {platform: linux-x86_64, runner: ubuntu-24.04}
          - {platform: linux-aarch64, runner: ubuntu-24.04-arm}
          - {platform: macos-arm64, runner: macos-15}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: PyO3/maturin-action@v1
        with:
          manylinux: "2_28"
          args: --locked --release --strip --manifest-path native/Cargo.toml --out engine
      - run: pip install --require-hashes --requirement tools/requirements/build.txt
      - run: ENGINE_WHEEL=$(echo engine/*.whl) hatchling build --target wheel
      - name: Install the wheel, and run a mesh
        run: |
          pip install --require-hashes --requirement tools/requirements/run.txt
          pip install "$(echo dist/*.whl)[server]"
          meshfold up --ui --for 5s --json >up.json
          python -m tools.check_up --short up.json
      - uses: actions/upload-artifact@v5
        with:
          name: wheel-${{ matrix.platform }}
          path: dist/*.whl
          if-no-files-found: error

  image:
    strategy:
      fail-fast: false
      matrix:
        include:
          - {platform: amd64, runner: ubuntu-24.04}
          - {platform: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: docker build --tag meshfold .
      - name: Run a mesh in the image
        run: |
          docker run --rm --read-only --tmpfs /tmp --cap-drop ALL meshfold up --for 5s --json >up.json
          docker run --rm --volume "$PWD:/check:ro" --entrypoint python meshfold /check/tools/check_up.py --short /check/up.json
      - run: docker save --output meshfold.tar meshfold
      - uses: actions/upload-artifact@v5
        with:
          name: image-${{ matrix.platform }}
          path: meshfold.tar
          if-no-files-found: error

  chart:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: azure/setup-helm@v4
      - run: helm lint --strict helm/meshfold
      - run: helm package --destination dist helm/meshfold
      - uses: actions/upload-artifact@v5
        with:
          name: chart
          path: dist/*.tgz
          if-no-files-found: error

  publish:
    if: github.event_name == 'push' && github.ref_type == 'tag'
    needs: [wheel, image, chart]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    environment: release
    permissions:
      id-token: write # for trusted publishing
    env:
      REGISTRY: ${{ vars.REGISTRY }}
    steps:
      - uses: actions/download-artifact@v6
      - uses: azure/setup-helm@v4
      - name: Check that the tag names the version of the wheels and the chart
        run: |
          version=${GITHUB_REF_NAME#v}
          echo "VERSION=$version" >>"$GITHUB_ENV"
          mkdir dist
          mv wheel-*/meshfold-"$version"-*.whl dist
          helm show chart chart/*.tgz | grep --line-regexp --fixed-strings "appVersion: $version"
      - name: Log in to the registry
        env:
          USERNAME: ${{ vars.REGISTRY_USERNAME }}
          PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
        run: |
          docker login "${REGISTRY%%/*}" --username "$USERNAME" --password-stdin <<<"$PASSWORD"
          helm registry login "${REGISTRY%%/*}" --username "$USERNAME" --password-stdin <<<"$PASSWORD"
      - name: Push the image and the chart
        run: |
          image=$REGISTRY/meshfold:$VERSION
          for platform in amd64 arm64; do
            docker load --input "image-$platform/meshfold.tar"
            docker tag meshfold "$image-$platform"
            docker push "$image-$platform"
          done
          docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
          helm push chart/*.tgz "oci://$REGISTRY/charts"
      # This comes last, because a package index never lets a version be replaced.
      - uses: pypa/gh-action-pypi-publish@release/v1

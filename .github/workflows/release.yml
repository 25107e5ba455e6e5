# Publishes a release for each tag vVERSION. The image is among its files. To also push the image,
# set the variable IMAGE_REPOSITORY and the secret REGISTRY_CREDENTIALS (USER:PASSWORD).
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/test.yml

  build:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    container:
      # The packages are tried with real mounts.
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Check that the tag is the version
        run: grep -x "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: ./run package --image --try
      - uses: actions/upload-artifact@v4
        with: {name: dist, path: dist/}

  publish:
    needs: [test, build]
    runs-on: ubuntu-latest
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with: {name: dist, path: dist/}
      - run: cd dist && sha256sum --check SHA256SUMS
      - name: Push the image
        if: vars.IMAGE_REPOSITORY != ''
        env:
          REPOSITORY: ${{ vars.IMAGE_REPOSITORY }}
          CREDENTIALS: ${{ secrets.REGISTRY_CREDENTIALS }}
        run: |
          version=${GITHUB_REF_NAME#v}
          for tag in "$version" "$version-root"; do
            skopeo copy --all --dest-creds "$CREDENTIALS" "oci-archive:dist/efc-$version-image.tar:$tag" "docker://$REPOSITORY:$tag"
          done
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          awk -v version="${GITHUB_REF_NAME#v}" '/^## / { is_ours = $2 == version; next } is_ours' CHANGELOG.md >notes.md
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file notes.md dist/*

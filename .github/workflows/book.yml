# Publishes the book on GitHub Pages. The repository's settings must name GitHub Actions as the
# source of its pages.
name: book

on:
  push:
    branches: [main]

permissions:
  contents: read

concurrency: book

jobs:
  build:
    runs-on: ubuntu-latest
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: ./run docs
      - uses: actions/upload-pages-artifact@v3
        with: {path: target/book}

  publish:
    needs: build
    runs-on: ubuntu-latest
    permissions:
      pages: write
      id-token: write
    environment: github-pages
    steps:
      - uses: actions/deploy-pages@v4

name: Manual

# Publishing needs GitHub Pages, with GitHub Actions as its source. The repository variable PUBLISH_MANUAL = true makes every
# push to main publish.
on:
  push:
    branches: [main]
  workflow_dispatch:

permissions:
  contents: read
  pages: write
  id-token: write

concurrency: pages

jobs:
  publish:
    if: github.event_name == 'workflow_dispatch' || vars.PUBLISH_MANUAL == 'true'
    runs-on: ubuntu-24.04
    environment:
      name: github-pages
      url: ${{ steps.deploy.outputs.page_url }}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - run: |
          rustup toolchain install 1.100.1 --profile minimal
          cargo +1.100.1 xtask docs --source-url "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_SHA"
      - uses: actions/upload-pages-artifact@v3
        with:
          path: target/site
      - uses: actions/deploy-pages@v4
        id: deploy

# The manual as a site: `make site` writes it to site/. The pages are those in docs/, which GitHub shows too.
site_name: Preftune
repo_url: !ENV [PREFTUNE_REPO_URL, null]  # set it when you publish the site, so that links to source files work
theme:
  name: material
  font: false  # nothing is loaded from elsewhere
  features: [navigation.indexes, navigation.top, search.suggest, content.code.copy]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: teal}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: teal}
exclude_docs: "*.py"
plugins:
  - search: {lang: [en, zh]}
hooks: [tools/site.py]
markdown_extensions:
  - tables
  - attr_list
  - toc: {permalink: true, slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}}
  - pymdownx.superfences
  - pymdownx.highlight
validation: {links: {anchors: warn}}
nav:
  - Guide:
      - how-it-works.md
      - getting-started.md
      - app.md
      - data.md
      - feedback.md
      - production.md
      - choosing-a-method.md
      - dpo.md
      - running.md
      - reinforcement-learning.md
      - judges.md
      - facts.md
      - evaluation.md
      - use-a-model.md
      - hardware.md
      - python.md
      - extend.md
      - coming-from.md
  - Reference:
      - reference/README.md
      - reference/settings.md
      - reference/api.md
      - reference/formats.md
      - reference/models.md
      - reference/model-families.md
      - reference/lora.md
      - reference/methods.md
      - reference/online-methods.md
      - reference/judges.md
      - reference/code-execution.md
      - reference/retrieval.md
      - reference/groundedness.md
      - reference/figures.md
      - reference/scorecard.md
      - reference/feedback.md
      - reference/privacy.md
      - reference/team-chat.md
      - reference/serving.md
      - reference/http-api.md
      - reference/runs.md
      - reference/gpus.md
      - reference/other-tools.md
      - reference/quickstart.md
      - reference/packages.md
      - design.md
  - Studies: studies/README.md
  - 中文: zh/README.md

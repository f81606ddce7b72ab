# The documentation site, built by .ci/site.
site_name: Weir
docs_dir: ../../docs
site_dir: ../../target/site
use_directory_urls: false
hooks: [navigation.py, samples.py]
plugins: [search]
extra_css: [site.css]

theme:
  name: material
  # Fonts would come from the internet.
  font: false
  icon: {logo: material/waves}
  features: [navigation.tabs, navigation.footer, toc.integrate, content.code.copy, search.highlight]
  palette:
  - {media: "(prefers-color-scheme: light)", scheme: default, primary: teal}
  - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: teal}

markdown_extensions:
- pymdownx.highlight
- pymdownx.superfences
- toc: {permalink: true}

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

not_in_nav: /deploy/

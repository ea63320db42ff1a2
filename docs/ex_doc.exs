# SPDX-License-Identifier: Apache-2.0
#
# The configuration of `rebar3 ex_doc`. ExDoc evaluates it with its own copy of Elixir.
#
# Every Markdown file in the root and below docs/ is a page. Its folder is its section in the
# sidebar, and the links of that folder's README.md give the order. The pages in the numbered list
# of docs/README.md come first instead, as the section "Start here".
#
# The pages are written for GitHub. ExDoc finds the target of a link by its base name alone, and
# spells anchors differently. So it reads copies that have unique names and translated links.

defmodule Manual do
  @copies "_build/ex_doc"

  @doc "Returns the pages of a folder: its hub, and then the others in the order of the hub."
  @spec section(Path.t()) :: [Path.t()]
  def section(folder) do
    hub = Path.join(folder, "README.md")
    pages = Path.wildcard("#{folder}/**/*.md")
    linked = if hub in pages, do: linked_files(File.read!(hub), hub), else: []
    ([hub | linked] ++ pages) |> Enum.uniq() |> Enum.filter(&(&1 in pages))
  end

  @doc "Returns the page of each item in the numbered list of a hub."
  @spec numbered(Path.t()) :: [Path.t()]
  def numbered(hub) do
    for [item] <- Regex.scan(~r/^\d+\. .*/m, File.read!(hub)), do: hd(linked_files(item, hub))
  end

  @doc "Returns the path of a page's copy. docs/how-to/tokens.md becomes how-to-tokens.md."
  @spec copy_path(Path.t()) :: Path.t()
  def copy_path(page), do: Path.join(@copies, copy_name(page))

  @doc """
  Writes the copy of a page. A link to the source of one of the `modules` leads to its
  documentation. Links to other files that are not among the `pages` lead to `source_url`.
  """
  @spec write_copy(Path.t(), %{pages: [Path.t()], modules: [module], source_url: String.t()}) ::
          :ok
  def write_copy(page, site) do
    text =
      Regex.replace(code_or_link(), File.read!(page), fn
        code, "" -> code
        _, link -> "](#{translate(URI.parse(link), page, site)})"
      end)

    File.mkdir_p!(@copies)
    File.write!(copy_path(page), add_tabs(text))
  end

  # An Erlang block and the Elixir block directly after it become two tabs.
  defp add_tabs(text) do
    pair = ~r/^(?>(```erlang\n.*?^```\n))(?:\n|<!--[^\n]*-->\n)*(```elixir\n.*?^```\n)/ms
    tabs = "\n<!-- tabs-open -->\n\n### Erlang\n\n\\1\n### Elixir\n\n\\2\n<!-- tabs-close -->\n"
    Regex.replace(pair, text, tabs)
  end

  # Code is matched too, so that text in it is not taken for a link.
  defp code_or_link, do: ~r/```.*?```|`[^`]*`|\]\(([^)\s]+)\)/s

  defp linked_files(text, page) do
    for [_, link] <- Regex.scan(code_or_link(), text) do
      target(URI.parse(link), page)
    end
  end

  defp copy_name("docs/README.md"), do: "manual.md"
  # CONTRIBUTING.md has the name that this hub would get.
  defp copy_name("docs/contributing/README.md"), do: "contributors.md"

  defp copy_name(page) do
    page
    |> String.replace_prefix("docs/", "")
    |> String.replace_suffix("/README.md", ".md")
    |> String.replace("/", "-")
    |> String.downcase()
  end

  defp target(%URI{path: nil}, page), do: page
  defp target(link, page), do: Path.relative_to_cwd(Path.expand(link.path, Path.dirname(page)))

  defp translate(%URI{scheme: nil} = link, page, site) do
    file = target(link, page)
    module = Enum.find(site.modules, &(Path.basename(file) == "#{&1}.erl"))

    cond do
      not File.exists?(file) ->
        IO.warn("#{page} links to #{link}, which does not exist", [])
        link

      module ->
        "`m:#{module}`"

      file in site.pages ->
        %{link | path: copy_name(file), fragment: anchor(file, link.fragment)}

      String.starts_with?(file, "docs/images/") ->
        Path.relative_to(file, "docs")

      true ->
        %{URI.parse("#{site.source_url}/#{file}") | fragment: link.fragment}
    end
  end

  defp translate(external_link, _page, _site), do: external_link

  defp anchor(_page, nil), do: nil

  # ExDoc gives anchors only to headings of the second and third level.
  defp anchor(page, fragment) do
    headings = for [_, text] <- Regex.scan(~r/^###? (.+)$/m, File.read!(page)), do: text

    case Enum.find(headings, &(github_anchor(&1) == fragment)) do
      nil ->
        IO.warn("#{page} has no heading of level 2 or 3 for the anchor ##{fragment}", [])
        fragment

      heading ->
        heading |> String.downcase() |> String.replace(~r/\W+/u, "-") |> String.trim("-")
    end
  end

  defp github_anchor(heading) do
    heading |> String.downcase() |> String.replace(~r/[^\w -]/u, "") |> String.replace(" ", "-")
  end
end

{:ok, [{:application, :barrel_p2p, app}]} = :file.consult("erlang_src/barrel_p2p.app.src")
{_, repository} = List.keyfind(app[:links], ~c"GitHub", 0)

module_groups = [
  "Main API": [:barrel_p2p],
  Coordination: [
    :barrel_p2p_entity,
    :barrel_p2p_entity_store,
    :barrel_p2p_raft,
    :barrel_p2p_singleton,
    :barrel_p2p_shard_children,
    :barrel_p2p_queue,
    :barrel_p2p_reminder,
    :barrel_p2p_leader,
    :barrel_p2p_shard
  ],
  "Groups, streams and broadcast": [:barrel_p2p_pg, :barrel_p2p_streams, :barrel_p2p_plumtree],
  "Replicated state": [:barrel_p2p_map, :barrel_p2p_replica, :barrel_p2p_hlc],
  "Keys and trust": [:barrel_p2p_dist_keys, :barrel_p2p_dist_auth, :barrel_p2p_rotate],
  Operation: [:barrel_p2p_metrics, :barrel_p2p_path_stats, :barrel_p2p_discovery],
  Testing: [:barrel_p2p_test_cluster]
]

public = Enum.concat(Keyword.values(module_groups))

# ExDoc shows the pages without a section above all sections.
front_pages = ["README.md", "docs/README.md"]

# A page belongs to the first section that lists it.
for_users = [
  "Start here": ["docs/how-to/first-cluster.md" | Manual.numbered("docs/README.md")],
  Overview: Manual.section("docs/overview") ++ ["docs/features.md"],
  Tutorials: Manual.section("docs/tutorials"),
  Concepts: Manual.section("docs/concepts"),
  "How-to": Manual.section("docs/how-to"),
  Reference: Manual.section("docs/reference")
]

[hub | guides] = Manual.section("docs/contributing")
for_contributors = [hub, "CONTRIBUTING.md", "ARCHITECTURE.md" | guides]

placed = front_pages ++ Enum.concat(Keyword.values(for_users)) ++ for_contributors
others = (Path.wildcard("docs/**/*.md") ++ Path.wildcard("*.md")) -- placed
sections = for_users ++ [Project: others, "For contributors": for_contributors]
pages = Enum.uniq(front_pages ++ Enum.concat(Keyword.values(sections)))

source_url = "#{repository}/blob/v#{app[:vsn]}"
Enum.each(pages, &Manual.write_copy(&1, %{pages: pages, modules: public, source_url: source_url}))

# "View source" leads to the original. The option `source` of a page would do that too, but
# ExDoc 0.40 then resolves links by the base name of the original.
originals = Map.new(pages, &{Manual.copy_path(&1), &1})
source_link = fn path, line -> "#{source_url}/#{Map.get(originals, path, path)}#L#{line}" end

# A page may name a function of an internal module, which has no page to link to.
internal_function? = fn code ->
  case Regex.run(~r/^(barrel_p2p\w*):/, code) do
    [_, module] -> String.to_atom(module) not in public
    nil -> false
  end
end

# With the option `package`, the footer would link to the copies, which are not in the package.
[
  proglang: :erlang,
  source_url: to_string(repository),
  source_url_pattern: source_link,
  main: "readme",
  assets: %{"docs/images" => "images"},
  extras: Enum.map(pages, &Manual.copy_path/1),
  groups_for_extras:
    for {title, section} <- sections do
      {title, Enum.map(section, &Manual.copy_path/1)}
    end,
  groups_for_modules: module_groups,
  filter_modules: fn module, _metadata -> module in public end,
  skip_code_autolink_to: internal_function?,
  # This page also names the functions that do not exist here.
  skip_undefined_reference_warnings_on: [Manual.copy_path("docs/reference/published-api.md")]
]

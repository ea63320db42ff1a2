# SPDX-License-Identifier: Apache-2.0
#
# Checks the Elixir blocks of one page of the manual, on a node with the library in its code path:
#
#   elixir elixir_docs.exs PAGE PROJECT
#
# The first line of a block decides how:
#
#   # lib/my_app.ex             the block is that file of PROJECT, without its licence line
#   # mix.exs, in part          the block is consecutive lines of that file, at any indentation
#   config ... | import Config  the block is read as configuration, and barrel_p2p must accept it
#   anything else               the block is run. The blocks of a page share a process and their variables
#
# Blocks in the language `eex` must be files. A block that is no file must be formatted.
#
# A block below the line `<!-- tested by: FILE -->` is left to that file, which must name the page.
defmodule Page do
  # Ends a block that waits for a message which does not come.
  @deadline 60_000

  def check(page, project) do
    text = File.read!(page)
    {:ok, _} = Application.ensure_all_started(:barrel_p2p)

    blocks =
      for [_, {language, size}, {start, length}] <-
            Regex.scan(~r/^ *```(elixir|eex)\b[^\n]*\n(.*?)^ *```/ms, text, return: :index) do
        lines_above = text |> binary_part(0, start) |> String.split("\n")

        %{
          page: page,
          language: binary_part(text, language, size),
          line: length(lines_above),
          mark: lines_above |> Enum.at(-3, "") |> String.trim(),
          code: text |> binary_part(start, length) |> remove_indentation()
        }
      end

    if blocks == [], do: raise("#{page} has no Elixir block")
    task = Task.async(fn -> Enum.reduce(blocks, [], &check_block(&1, &2, project)) end)
    Task.await(task, @deadline)
  end

  defp check_block(%{mark: "<!-- tested by: " <> rest} = block, binding, _project) do
    file = String.trim_trailing(rest, " -->")
    test = File.read!(Path.join([__DIR__, "../..", file]))
    if not (test =~ Path.basename(block.page)), do: raise("#{file} does not name #{block.page}")
    binding
  end

  defp check_block(block, binding, project) do
    IO.puts("#{block.page}:#{block.line}")

    case Regex.run(~r/\A# (\S+\.(?:exs?|eex))(, in part|)\n(.*)/s, block.code) do
      [_, file, part, code] ->
        compare(code, Path.join(project, file), part != "")
        binding

      nil when block.language == "elixir" ->
        check_format(block.code)
        evaluate(block, binding)

      nil ->
        raise "the first line of the block must name its file, as in `# rel/vm.args.eex`"
    end
  end

  defp compare(code, file, in_part?) do
    contents = String.replace(File.read!(file), ~r/\A# SPDX.*\n+/, "")
    same? = if in_part?, do: trim_lines(contents) =~ trim_lines(code), else: contents == code
    if not same?, do: raise("the block differs from #{file}")
  end

  defp check_format(code) do
    formatted = IO.iodata_to_binary([Code.format_string!(code), ?\n])
    if formatted != code, do: raise("the block is not formatted. It should be:\n#{formatted}")
  end

  defp evaluate(%{code: code} = block, binding) do
    if code =~ ~r/\A(config :|import Config)/ do
      config = Config.Reader.eval!(block.page, "import Config\n" <> code, env: :prod)
      {:ok, _settings, [] = _warnings} = :barrel_p2p_config.validate(config[:barrel_p2p] || [])
      binding
    else
      {_value, binding} = Code.eval_string(code, binding, file: block.page, line: block.line)
      binding
    end
  end

  defp remove_indentation(code) do
    [indentation] = Regex.run(~r/\A */, code)
    String.replace(code, ~r/^#{indentation}/m, "")
  end

  defp trim_lines(text), do: "\n" <> String.replace(text, ~r/^ +/m, "")
end

ExUnit.start(autorun: false)
[page, project] = System.argv()
Page.check(page, project)

"""`engine view`: the view service, which appoints the primary and the backup."""

from __future__ import annotations

from engine_cmd.flags import (
    CommandGroup,
    connection_options,
    ensure_token_file,
    parse_client_flags,
    print_result,
    require_cluster,
    serve_flags,
)

EXAMPLES = """\
examples:
  engine view serve --listen ipc:///run/me/views
  engine view get --cluster ipc:///run/me/views
"""


def serve(argv: list[str]) -> int:
    """run the view service; its state is in memory"""
    parser = VIEW.parser("serve", "Run the view service until it is stopped.")
    serve_flags(parser)
    flags = parser.parse_args(argv)
    from engine.labs.views.process import serve as serve_views

    token = ensure_token_file(flags.listen, flags.token)
    serve_views(flags.listen, token=token, as_json=flags.json)
    return 0


def get(argv: list[str]) -> int:
    """print the current view"""
    parser = VIEW.parser("get", "Print the current view: its number, its primary, its backup.")
    flags = parse_client_flags(parser, argv, "the view service's address")
    from engine.labs.views.client import Views

    with Views(require_cluster(flags.cluster, "VIEWS"), **connection_options(flags)) as views:
        view = views.get()
    result = {"number": view.number, "primary": view.primary, "backup": view.backup}
    primary, backup = view.primary or "none", view.backup or "none"
    print_result(flags, result, f"view {view.number}: primary {primary}, backup {backup}")
    return 0


VIEW = CommandGroup("view", EXAMPLES, (serve, get))
main = VIEW.main

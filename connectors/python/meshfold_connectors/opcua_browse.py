"""Finds the variables below a node of an OPC UA server."""

from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from asyncua import ua
from asyncua.ua.node_ids import NodeIds

from meshfold_connectors.opcua_ids import NodeName
from meshfold_connectors.opcua_limits import RequestSize
from meshfold_core.errors import ConfigError

__all__ = ("browse_variables",)

#: Nodes that browsing visits.
BROWSED_MAX: Final = 20_000
#: Their children are requested together, before the number of nodes is checked.
PARENTS_MAX: Final = 100
#: The server's description of itself.
_EXCLUDED: Final = (NodeIds.Server, NodeIds.TypesFolder, NodeIds.ViewsFolder)


async def browse_variables(client: Any, root: Any, namespaces: Sequence[str]) -> dict[str, NodeName]:
    """Return the variables by their path. Variables with the same path also get their node id.

    :raises ConfigError: if there is no variable, or there are too many nodes
    """
    variables: dict[str, dict[Any, NodeName]] = {}
    waiting = [("", root)]
    visited = {root, *_EXCLUDED}
    size = await RequestSize.read(client, NodeIds.Server_ServerCapabilities_OperationLimits_MaxNodesPerBrowse)
    while waiting:
        parents, waiting = waiting[:PARENTS_MAX], waiting[PARENTS_MAX:]
        results = await size.send(partial(_children, client), [node for _, node in parents])
        for (prefix, _), children in zip(parents, results, strict=True):
            for child in filter(_is_data, children):
                name = NodeName.of_reference(child.NodeId)
                if name is None or (node := name.resolve(namespaces)) is None or node in visited:
                    continue
                visited.add(node)
                path = f"{prefix}{child.BrowseName.Name}"
                waiting.append((f"{path}/", node))
                if child.NodeClass == ua.NodeClass.Variable:
                    variables.setdefault(path, {})[node] = name
        if len(visited) > BROWSED_MAX:
            raise ConfigError(
                f"the folder has more than {BROWSED_MAX} nodes", fix="name a smaller one", item="browse"
            )
    if not variables:
        raise ConfigError(f"the server has no variable below {root.to_string()}", item="browse")
    return {
        path if len(names) == 1 else f"{path} ({node.to_string()})": name
        for path, names in variables.items()
        for node, name in names.items()
    }


def _is_data(child: Any) -> bool:
    """Exclude methods, types, and the standard's properties, such as units and ranges."""
    is_metadata = child.ReferenceTypeId == NodeIds.HasProperty and not child.BrowseName.NamespaceIndex
    return child.NodeClass in (ua.NodeClass.Object, ua.NodeClass.Variable) and not is_metadata


async def _children(client: Any, nodes: Sequence[Any]) -> list[list[Any]]:
    """Return the references of each node."""
    request = ua.BrowseParameters()
    request.View.Timestamp = ua.get_win_epoch()
    request.NodesToBrowse = [
        ua.BrowseDescription(
            node,
            ua.BrowseDirection.Forward,
            NodeIds.HierarchicalReferences,
            True,
            0,
            ua.BrowseResultMask.All,
        )
        for node in nodes
    ]
    results = await client.uaclient.browse(request)
    children = [await _all_pages(client, result) for result in results]
    for index, result in enumerate(results):
        if result.StatusCode.name == "BadNoContinuationPoints":
            if len(nodes) == 1:
                result.StatusCode.check()
            (children[index],) = await _children(client, [nodes[index]])
    return children


async def _all_pages(client: Any, result: Any) -> list[Any]:
    references = list(result.References or ())
    while result.ContinuationPoint and len(references) <= BROWSED_MAX:
        (result,) = await client.uaclient.browse_next(
            ua.BrowseNextParameters(False, [result.ContinuationPoint])
        )
        result.StatusCode.check()
        references += result.References or ()
    return references

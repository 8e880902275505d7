// A server on node-opcua: node opcua_server.js PORT [CERTIFICATE KEY]. Each line of its input is a command in JSON.
const { OPCUAServer, OPCUACertificateManager, DataType, StatusCodes, nodesets } = require("node-opcua");
const readline = require("readline");

async function main([port, certificateFile, privateKeyFile]) {
  const manager = (rootFolder) => new OPCUACertificateManager({ rootFolder, automaticallyAcceptUnknownCertificate: true });
  const server = new OPCUAServer({
    port: Number(port),
    host: "127.0.0.1",
    hostname: "127.0.0.1",
    serverCapabilities: { operationLimits: { maxMonitoredItemsPerCall: Number(process.env.NODES_PER_CALL ?? 0) } },
    nodeset_filename: [nodesets.standard],
    serverCertificateManager: manager("pki"),
    userCertificateManager: manager("user-pki"),
    allowAnonymous: !certificateFile,
    userManager: { isValidUser: (user, password) => user === "gateway" && password === "sesame" },
    ...(certificateFile && { certificateFile, privateKeyFile, serverInfo: { applicationUri: "urn:server" } }),
  });
  await server.initialize();
  const space = server.engine.addressSpace;
  const namespace = space.getOwnNamespace();
  const line = namespace.addFolder(space.rootFolder.objects, { nodeId: "s=line", browseName: "line" });
  const press = namespace.addFolder(line, { browseName: "press" });
  const tags = {};
  function set({ name, value, status = "Good", type = "Double", time }) {
    tags[name] ??= namespace.addVariable({ organizedBy: press, nodeId: `s=${name}`, browseName: name, dataType: type });
    tags[name].setValueFromSource({ dataType: DataType[type], value }, StatusCodes[status], time && new Date(time));
  }
  set({ name: "load", value: 0 });
  set({ name: "other", value: 0 });
  set({ name: "limit", value: 0, type: "Int16" });
  readline.createInterface({ input: process.stdin }).on("line", (text) => {
    const command = JSON.parse(text);
    if (!command.mute) return set(command);
    // The sessions stay, and their subscriptions say nothing more.
    for (const session of Object.values(server.engine._sessions)) {
      for (const subscription of session.publishEngine.subscriptions) subscription.setPublishingMode(false);
    }
  });
  await server.start();
}

main(process.argv.slice(2));

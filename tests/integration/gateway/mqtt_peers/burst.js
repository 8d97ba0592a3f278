// Publishes a burst with MQTT.js, ends without waiting, and prints what a subscriber gets, as JSON.
// node burst.js URL TOPIC COUNT [OPTIONS]
const mqtt = require("mqtt");

const [url, topic, count, more] = process.argv.slice(2);
const options = JSON.parse(more ?? "{}");

async function main() {
  const subscriber = await mqtt.connectAsync(url, options);
  await subscriber.subscribeAsync(`${topic}/#`, { qos: 1 });
  const got = [];
  subscriber.on("message", (_, payload) => {
    got.push(payload.toString());
    if (payload.toString() === "last") {
      console.log(JSON.stringify(got));
      subscriber.end();
    }
  });
  const publisher = await mqtt.connectAsync(url, { ...options, will: { topic, payload: "will" } });
  for (let number = 0; number < Number(count); number++) {
    publisher.publish(`${topic}/${number % 7}`, String(number), { qos: number % 400 === 0 ? 0 : 1 });
  }
  await publisher.endAsync();
  await subscriber.publishAsync(topic, "last", { qos: 1 });
}

main();

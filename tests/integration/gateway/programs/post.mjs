// Posts each argument to the address in the first one, with the defaults of fetch.
const [url, ...bodies] = process.argv.slice(2);
for (const body of bodies) console.log(await (await fetch(url, { method: "POST", body })).text());
